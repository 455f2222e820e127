package main

import (
	"context"
	"os"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

// connect returns a connection to one replica, and a context that adds the access token to calls.
func connect(ctx context.Context, endpoint string) (context.Context, *grpc.ClientConn, error) {
	tls, err := credentials.NewClientTLSFromFile(os.Getenv("REMUDA_CACERT"), "")
	if err != nil {
		return nil, nil, err
	}
	token, err := os.ReadFile("scheduler.token")
	if err != nil {
		return nil, nil, err
	}

	conn, err := grpc.Dial(endpoint, grpc.WithTransportCredentials(tls))
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+strings.TrimSpace(string(token))), conn, err
}
