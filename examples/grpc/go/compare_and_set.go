package main

import (
	"context"

	pb "shop/raftcache/cachepb"
)

// update stores and returns change(value), and starts again if another caller wrote in between.
func update(ctx context.Context, cache pb.CacheServiceClient, key string, change func(string) string) (string, error) {
	for {
		old, err := cache.Get(ctx, &pb.GetRequest{KeyForm: &pb.GetRequest_Key{Key: key}})
		if err != nil {
			return "", err
		}
		unchanged := &pb.Condition{Kind: &pb.Condition_IfAbsent{IfAbsent: true}}
		if old.Found {
			unchanged.Kind = &pb.Condition_IfVersion{IfVersion: old.Version}
		}
		value := change(old.GetValue() + string(old.GetValueBytes()))
		reply, err := cache.Set(once(ctx), &pb.SetRequest{
			KeyForm:   &pb.SetRequest_Key{Key: key},
			ValueForm: &pb.SetRequest_Value{Value: value},
			Condition: unchanged,
			Expiry:    &pb.SetRequest_KeepTtl{KeepTtl: true},
		})
		if err != nil || reply.Applied {
			return value, err
		}
	}
}
