// This is the scheduler of docs/guides/own-scheduler.md, on the generated gRPC stubs. Usage: scheduler POOL JOB...
package main

import (
	"context"
	"crypto/rand"
	"log"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "remuda/gen/remuda/v1"
)

var pool, jobs = "pools/" + os.Args[1], os.Args[2:]

// finished has the jobs that are over, and busy has those that a goroutine is tending.
var finished, busy sync.Map

func main() {
	endpoints := strings.Split(os.Getenv("REMUDA_ENDPOINTS"), ",")
	for failures := 0; len(unfinishedJobs()) > 0; time.Sleep(500 * time.Millisecond) {
		if err := reconcile(endpoints[failures%len(endpoints)]); err != nil {
			log.Print(err)
			failures++
		}
	}
}

func unfinishedJobs() (unfinished []string) {
	for _, job := range jobs {
		if _, isFinished := finished.Load(job); !isFinished {
			unfinished = append(unfinished, job)
		}
	}
	return unfinished
}

// runner calls the program that starts, inspects and stops jobs.
func runner(arguments ...string) (string, error) {
	output, err := exec.Command("timeout", append([]string{"--signal=KILL", "10", "runner"}, arguments...)...).Output()
	return strings.TrimSpace(string(output)), err
}

// reconcile takes the next step for each job. After an error, it is safe to start over.
func reconcile(endpoint string) error {
	ctx, conn, err := connect(context.Background(), endpoint)
	if err != nil {
		return err
	}
	var steps sync.WaitGroup
	defer func() { go func() { steps.Wait(); conn.Close() }() }()
	leases := pb.NewLeaseServiceClient(conn)

	// Each job is tended in a goroutine of its own, so that a failing or hanging runner affects no other job.
	beginStep := func(job string, worker *pb.Worker) {
		if _, isBusy := busy.LoadOrStore(job, true); isBusy {
			return
		}
		steps.Add(1)
		go func() {
			defer steps.Done()
			defer busy.Delete(job)
			if err := tend(ctx, leases, job, worker); err != nil {
				log.Print(job, ": ", err)
			}
		}()
	}

	roundCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	unfinished := unfinishedJobs()
	workers, err := workersByJob(roundCtx, conn)
	if err != nil {
		return err
	}

	for _, job := range unfinished {
		if worker := workers[job]; worker != nil {
			beginStep(job, worker)
		} else if err == nil {
			var hasEnded bool
			if hasEnded, err = acquire(roundCtx, leases, job); hasEnded {
				beginStep(job, nil)
			}
		}
	}
	if status.Code(err) == codes.ResourceExhausted {
		return nil
	}
	return err
}

// acquire leases a worker to a job, unless the job has had one. It reports whether that earlier lease has ended.
func acquire(ctx context.Context, leases pb.LeaseServiceClient, job string) (hasEnded bool, err error) {
	// No call uses the lease's secret, so its hash can be random.
	request := &pb.AcquireWorkerRequest{Pool: pool, JobId: job, SecretSha256: make([]byte, 32)}
	if _, err = rand.Read(request.SecretSha256); err != nil {
		return false, err
	}

	_, err = leases.AcquireWorker(ctx, request)
	for _, detail := range status.Convert(err).Details() {
		if info, isInfo := detail.(*errdetails.ErrorInfo); isInfo && info.Reason == "JOB_ID_USED" {
			return info.Metadata["state"] == "ENDED", nil
		}
	}
	return false, err
}

// workersByJob returns the worker that each of the team's jobs holds, or that waits for it to stop.
func workersByJob(ctx context.Context, conn *grpc.ClientConn) (map[string]*pb.Worker, error) {
	caller, err := pb.NewAccessServiceClient(conn).WhoAmI(ctx, &pb.WhoAmIRequest{})
	if err != nil {
		return nil, err
	}
	team := caller.Account.GetTeam()
	if team == "" {
		team = caller.Account.GetName()
	}

	workers := map[string]*pb.Worker{}
	for request := (&pb.ListWorkersRequest{Parent: pool}); ; {
		page, err := pb.NewWorkerServiceClient(conn).ListWorkers(ctx, request)
		for _, worker := range page.GetWorkers() {
			job, labels := worker.Lease.GetJobId(), worker.Lease.GetJobLabels()
			if epoch := worker.Handover.GetEpoch(); job == "" && epoch != 0 {
				ended, err := pb.NewJobServiceClient(conn).GetJob(ctx, &pb.GetJobRequest{Worker: worker.Name, Epoch: epoch})
				if err != nil && status.Code(err) != codes.NotFound {
					return nil, err
				}
				job, labels = ended.GetJob().GetJobId(), ended.GetJob().GetJobLabels()
			}

			// Other teams may use the same job ids. Without accounts, jobs have no team.
			if labels["team"] == team || labels["team"] == "" {
				workers[job] = worker
			}
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			return workers, err
		}
	}
}

// tend keeps a job running while it holds its worker, and then returns the worker. The worker is nil if that is done.
func tend(ctx context.Context, leases pb.LeaseServiceClient, job string, worker *pb.Worker) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	lease := worker.GetLease()
	if lease != nil && !lease.Interrupted {
		if _, err := leases.RenewJob(ctx, &pb.RenewJobRequest{Worker: worker.Name, JobId: job, Epoch: lease.Epoch}); err != nil {
			return err
		}
		if state, err := runner("start", job, worker.Name); err != nil || state == "running" {
			return err
		}
	}

	exitStatus, err := runner("stop", job)
	if err != nil {
		return err
	}
	if worker != nil {
		report := &pb.ReturnWorkerToPoolRequest{Worker: worker.Name, JobId: job, Epoch: lease.GetEpoch(), WorkStopped: true}
		if lease == nil {
			report.Epoch = worker.Handover.GetEpoch()
		}
		if exitStatus != "0" {
			report.Outcome = pb.JobOutcome_JOB_OUTCOME_FAILURE
		}
		if _, err := leases.ReturnWorkerToPool(ctx, report); err != nil {
			return err
		}
	}

	log.Print(job, " exited with ", exitStatus)
	finished.Store(job, true)
	return nil
}
