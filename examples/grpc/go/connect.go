package main

import (
	"context"
	"crypto/rand"
	_ "embed"
	"encoding/base64"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

//go:embed service_config.json
var serviceConfig string

func connect() (*grpc.ClientConn, error) {
	// The certificate of every node has this name.
	tls, err := credentials.NewClientTLSFromFile(os.Getenv("RAFTCACHE_CACERT"), "node.raftcache.internal")
	if err != nil {
		return nil, err
	}
	var addresses []resolver.Address
	for _, address := range strings.Split(os.Getenv("RAFTCACHE_ADDR"), ",") {
		addresses = append(addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(resolver.State{Addresses: addresses})
	return grpc.NewClient("nodes:///",
		grpc.WithResolvers(nodes),
		grpc.WithTransportCredentials(tls),
		grpc.WithPerRPCCredentials(login{os.Getenv("RAFTCACHE_USER"), os.Getenv("RAFTCACHE_PASSWORD")}),
		grpc.WithDefaultServiceConfig(serviceConfig),
		// A watch gets all events of a transaction in one message.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
		// Leave a node that hangs. gRPC for Go pings at most every 10 s.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}),
	)
}

type login struct{ user, password string }

func (login) RequireTransportSecurity() bool { return true }

func (l login) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	encoded := base64.StdEncoding.EncodeToString([]byte(l.user + ":" + l.password))
	return map[string]string{"authorization": "Basic " + encoded}, nil
}

// once returns the context of one write. With it, the write applies once, however often gRPC sends it.
func once(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
}
