// This is the scheduler of docs/guides/own-scheduler.md, on the generated gRPC stubs. Usage: scheduler JOB...
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "remuda/gen/remuda/v1"
)

func main() {
	var jobs sync.WaitGroup
	for _, job := range os.Args[1:] {
		jobs.Add(1)
		go func(job string) {
			defer jobs.Done()
			run(job)
		}(job)
	}
	jobs.Wait()
}

// run repeats a job's steps until it has a result. After an error, it starts over at the next replica.
func run(job string) {
	endpoints := strings.Split(os.Getenv("REMUDA_ENDPOINTS"), ",")
	for failures := 0; ; {
		state, err := step(endpoints[failures%len(endpoints)], job)
		if state != "" {
			fmt.Println(job, state)
			return
		}
		if err != nil {
			log.Println(job, err)
			failures++
			time.Sleep(time.Second)
		}
	}
}

// step returns the job's result if it has one. Otherwise it waits for a worker, and runs the job there.
func step(endpoint, job string) (string, error) {
	ctx, conn, err := connect(context.Background(), endpoint)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	if state, err := result(ctx, conn, job); state != "" || err != nil {
		return state, err
	}

	request := &pb.AcquireWorkerRequest{Pool: "pools/default", JobId: job, Wait: durationpb.New(time.Hour)}
	acquired, err := pb.NewLeaseServiceClient(conn).AcquireWorker(ctx, request)
	if err != nil {
		return "", err
	}
	// The job may have ended just before the acquire.
	if state, err := result(ctx, conn, job); state != "" || err != nil {
		return state, err
	}

	script, err := filepath.Abs("job.sh")
	if err != nil {
		return "", err
	}
	// The output goes to a file on the host, so that the job survives the loss of the connection.
	command := `sh -c 'sh "$0" >~/"$REMUDA_JOB.log" 2>&1' ` + quote(script)
	enter := fmt.Sprintf("remuda enter --cluster ci %s --job %s -- %s", acquired.Lease.Worker, quote(job), command)
	ssh := exec.Command("ssh", "-n", acquired.Lease.WorkerLabels["host"], enter)
	ssh.Stdout, ssh.Stderr = os.Stdout, os.Stderr
	return "", ssh.Run()
}

// result returns the state in which a job has ended, or "" if it has not. A lease that nobody entered just expires.
func result(ctx context.Context, conn *grpc.ClientConn, job string) (string, error) {
	request := &pb.ListEndedJobsRequest{JobId: job, Selector: "team=scheduler"}
	ended, err := pb.NewJobServiceClient(conn).ListEndedJobs(ctx, request)
	for _, it := range ended.GetJobs() {
		if it.State != pb.Job_STATE_EXPIRED {
			return it.State.String(), nil
		}
	}
	return "", err
}

// quote protects a word from the shell on the host.
func quote(word string) string {
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}
