package main

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "shop/raftcache/cachepb"
)

// watch sends the changes of all keys with the prefix, until ctx ends. If its node fails or is busy, it resumes at another.
func watch(ctx context.Context, cache pb.CacheServiceClient, prefix string, changes chan<- *pb.WatchResponse) error {
	request := &pb.WatchRequest{Keys: &pb.WatchRequest_Prefix{Prefix: prefix}, Values: true}
	for {
		stream, err := cache.Watch(ctx, request)
		for err == nil {
			var response *pb.WatchResponse
			if response, err = stream.Recv(); err == nil {
				request.Cursor = response.Cursor
				select {
				case changes <- response:
				case <-ctx.Done():
				}
			}
		}
		if code := status.Code(err); code != codes.Unavailable && code != codes.ResourceExhausted {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}
