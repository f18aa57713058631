package main

import (
	"context"
	"fmt"
	"log"

	pb "shop/raftcache/cachepb"
)

func main() {
	ctx := context.Background()
	cache := pb.NewCacheServiceClient(must(connect()))
	fmt.Println("price:", must(cached(ctx, cache, "shop:price", func() (string, error) { return "42", nil })))
	fmt.Println("cart:", must(update(ctx, cache, "shop:cart", func(cart string) string { return cart + "apple;" })))

	changes := make(chan *pb.WatchResponse)
	go func() { log.Fatal(watch(ctx, cache, "shop:report", changes)) }()
	<-changes // The watch has started, so it reports every later write.

	var oldFence *pb.Watch
	err := locked(ctx, cache, "shop:lock", func(fence *pb.Watch) error {
		oldFence = fence
		written, err := setFenced(ctx, cache, fence, "shop:report", "ready")
		fmt.Println("written with the lock:", written)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("written after the lock:", must(setFenced(ctx, cache, oldFence, "shop:report", "late")))

	for response := range changes {
		for _, event := range response.Events {
			fmt.Println("changed:", event.GetKey(), event.GetValue()+string(event.GetValueBytes()))
			return
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
