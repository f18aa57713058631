package main

import (
	"context"
	"log"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "shop/raftcache/cachepb"
)

// cached returns the value of the key. If it is missing, one caller loads it, and the others wait.
func cached(ctx context.Context, cache pb.CacheServiceClient, key string, load func() (string, error)) (string, error) {
	request := &pb.GetOrFillRequest{
		KeyForm:  &pb.GetOrFillRequest_Key{Key: key},
		Wait:     &pb.Ttl{Seconds: 10},
		TokenTtl: &pb.Ttl{Seconds: 5},
	}
	found, err := cache.GetOrFill(ctx, request)
	for err == nil && found.State == pb.GetOrFillResponse_BUSY {
		found, err = cache.GetOrFill(ctx, request)
	}
	if err != nil || found.State == pb.GetOrFillResponse_HIT {
		return found.GetEntry().GetValue() + string(found.GetEntry().GetValueBytes()), err
	}
	// If nothing is stored, the next caller may load at once. If this fails, the token expires.
	defer cache.ReleaseFill(ctx, &pb.ReleaseFillRequest{KeyForm: &pb.ReleaseFillRequest_Key{Key: key}, Token: found.Token})
	value, err := load()
	if err != nil {
		return "", err
	}
	_, err = cache.Fill(once(ctx), &pb.FillRequest{
		KeyForm:   &pb.FillRequest_Key{Key: key},
		ValueForm: &pb.FillRequest_Value{Value: value},
		Token:     found.Token,
		Expiry:    &pb.FillRequest_Ttl{Ttl: &pb.Ttl{Seconds: 60}},
	})
	// That code means that the key changed during the load.
	if err != nil && status.Code(err) != codes.FailedPrecondition {
		log.Printf("%s is not cached: %v", key, err)
	}
	return value, nil
}
