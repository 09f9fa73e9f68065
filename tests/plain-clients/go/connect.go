// A connection to all hosts, on which gRPC's own retries are safe. docs/clients/plain-grpc.md quotes this file.
package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"strconv"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	_ "google.golang.org/grpc/health" // Without this import, gRPC ignores healthCheckConfig.
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

// sessionInterceptor gives each unary call a session. gRPC retries below the
// interceptor, so all attempts of a call have the same metadata.
func sessionInterceptor(clientID string) grpc.UnaryClientInterceptor {
	var lastRequestID atomic.Uint64
	return func(ctx context.Context, method string, request, reply any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		ctx = metadata.AppendToOutgoingContext(ctx,
			"telegraft-client-id", clientID,
			"telegraft-request-id", strconv.FormatUint(lastRequestID.Add(1), 10),
			"telegraft-first-attempt-ms", strconv.FormatInt(time.Now().UnixMilli(), 10))
		return invoke(ctx, method, request, reply, conn, options...)
	}
}

func connect(addresses []string, serviceConfig string, credentials grpc.DialOption) (*grpc.ClientConn, error) {
	clientID := make([]byte, 16)
	if _, err := rand.Read(clientID); err != nil {
		return nil, err
	}
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	hosts := manual.NewBuilderWithScheme("hosts")
	hosts.InitialState(state)
	return grpc.Dial("hosts:///telegraft", credentials,
		grpc.WithResolvers(hosts),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithUnaryInterceptor(sessionInterceptor(hex.EncodeToString(clientID))))
}
