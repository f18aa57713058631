package main

import (
	"context"
	"crypto/rand"
	"errors"

	pb "shop/raftcache/cachepb"
)

// locked waits for the lock, and holds it for at most 10 s. The work gets its fence: the key and the token.
func locked(ctx context.Context, cache pb.CacheServiceClient, key string, work func(fence *pb.Watch) error) error {
	request := &pb.LockRequest{
		KeyForm: &pb.LockRequest_Key{Key: key},
		Owner:   []byte(rand.Text()),
		Ttl:     &pb.Ttl{Seconds: 10},
		Wait:    &pb.Ttl{Seconds: 3600},
	}
	lock, err := cache.Lock(once(ctx), request)
	for err == nil && !lock.Held {
		lock, err = cache.Lock(once(ctx), request)
	}
	if err != nil {
		return err
	}
	workErr := work(&pb.Watch{KeyForm: &pb.Watch_Key{Key: key}, Version: lock.Token})
	unlock := &pb.UnlockRequest{KeyForm: &pb.UnlockRequest_Key{Key: key}, Owner: request.Owner, Token: lock.Token}
	_, err = cache.Unlock(once(context.WithoutCancel(ctx)), unlock)
	return errors.Join(workErr, err)
}

// setFenced returns false, and writes nothing, if the lock has expired or changed hands.
func setFenced(ctx context.Context, cache pb.CacheServiceClient, fence *pb.Watch, key, value string) (bool, error) {
	set := &pb.SetRequest{KeyForm: &pb.SetRequest_Key{Key: key}, ValueForm: &pb.SetRequest_Value{Value: value}}
	reply, err := cache.Batch(once(ctx), &pb.BatchRequest{
		Atomic:     true,
		Watches:    []*pb.Watch{fence},
		Operations: []*pb.BatchOperation{{Operation: &pb.BatchOperation_Set{Set: set}}},
	})
	return err == nil && !reply.Aborted, err
}
