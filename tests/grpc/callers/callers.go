// The same as callers.py, on the example in Go. It takes the place of main.go.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"

	pb "shop/raftcache/cachepb"
)

const callers = 100

var ctx = context.Background()

func plusOne(value string) string {
	number, err := strconv.Atoi("0" + value)
	if err != nil {
		panic(err)
	}
	return strconv.Itoa(number + 1)
}

func incrementUnderLock(cache pb.CacheServiceClient, key string) (value string, written bool, err error) {
	err = locked(ctx, cache, "shop:lock:"+key, func(fence *pb.Watch) error {
		old, err := cache.Get(ctx, &pb.GetRequest{KeyForm: &pb.GetRequest_Key{Key: key}})
		if err == nil {
			value = plusOne(old.GetValue())
			written, err = setFenced(ctx, cache, fence, key, value)
		}
		return err
	})
	return value, written, err
}

func fill(cache pb.CacheServiceClient, key string) error {
	failed := errors.New("the load failed")
	fail := func() (string, error) { return "", failed }
	overtaken := func() (string, error) {
		_, err := cache.Delete(once(ctx), &pb.DeleteRequest{KeyForm: &pb.DeleteRequest_Key{Key: key}})
		return key, err
	}
	for _, load := range []func() (string, error){fail, overtaken, func() (string, error) { return key, nil }} {
		value, err := cached(ctx, cache, key, load)
		if errors.Is(err, failed) {
			continue
		}
		if err != nil || value != key {
			return fmt.Errorf("%s has the value %q: %w", key, value, err)
		}
	}
	return nil
}

func call(cache pb.CacheServiceClient, prefix string, caller, turn int) (key, value string, written bool, err error) {
	key = fmt.Sprintf("%s%d-%d", prefix, caller%10, caller/50)
	switch caller % 10 {
	case 0:
		value, err = update(ctx, cache, key, func(old string) string {
			// Compare-and-set is not fair, so a lost round counts too.
			fmt.Println("turn", caller)
			return plusOne(old)
		})
		return key, value, true, err
	case 1:
		value, written, err = incrementUnderLock(cache, key)
		return key, value, written, err
	case 2:
		return "", "", false, fill(cache, fmt.Sprintf("shop:page:%s%d", prefix, turn))
	default:
		reply, err := cache.Increment(once(ctx), &pb.IncrementRequest{KeyForm: &pb.IncrementRequest_Key{Key: key}, Delta: 1})
		return key, fmt.Sprint(reply.GetValue()), true, err
	}
}

func report(changes <-chan *pb.WatchResponse) {
	for response := range changes {
		if response.GetResync() != nil {
			fmt.Println("error resync", response.GetResync().Reason)
		}
		for _, event := range response.Events {
			fmt.Println("event", event.GetKey(), event.GetValue())
		}
	}
}

func main() {
	// A failed Fill is only logged.
	log.SetOutput(os.Stdout)
	connection, err := connect()
	if err != nil {
		panic(err)
	}
	cache, prefix := pb.NewCacheServiceClient(connection), os.Args[1]
	changes := make(chan *pb.WatchResponse)
	go func() { fmt.Println("error watch", watch(ctx, cache, prefix, changes)) }()
	<-changes
	go report(changes)

	running, stop := context.WithCancel(ctx)
	var group sync.WaitGroup
	for caller := 0; caller < callers; caller++ {
		group.Add(1)
		go func(caller int) {
			defer group.Done()
			for turn := 0; running.Err() == nil; turn++ {
				key, value, written, err := call(cache, prefix, caller, turn)
				if err != nil {
					fmt.Printf("error caller %d: %q\n", caller, err)
				} else if written {
					fmt.Println("wrote", key, value)
				}
				fmt.Println("turn", caller)
			}
		}(caller)
	}
	if _, err := io.ReadAll(os.Stdin); err != nil {
		panic(err)
	}
	stop()
	group.Wait()
	fmt.Println("stopped")
	<-make(chan struct{})
}
