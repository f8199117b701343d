package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

// listen runs the subscribers and client-side caches of go-redis and rueidis. See listeners.rs for the arguments and
// the output.
func listen(address string) {
	ctx := context.Background()
	goRedis := redis.NewClient(&redis.Options{Addr: address})
	go receiveWithGoRedis("go-redis/channel", goRedis.Subscribe(ctx, "numbers"))
	go receiveWithGoRedis("go-redis/pattern", goRedis.PSubscribe(ctx, "numbers*"))
	go receiveWithGoRedis("go-redis/shard", goRedis.SSubscribe(ctx, "shard-numbers"))
	caching := redis.NewClient(&redis.Options{Addr: address, ClientSideCacheConfig: &redis.ClientSideCacheConfig{}})
	go read("go-redis/cache", func() (string, error) { return caching.Get(ctx, "round").Result() })

	client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}})
	if err != nil {
		log.Fatal(err)
	}
	go receiveWithRueidis("rueidis/channel", client, client.B().Subscribe().Channel("numbers").Build())
	go receiveWithRueidis("rueidis/pattern", client, client.B().Psubscribe().Pattern("numbers*").Build())
	go receiveWithRueidis("rueidis/shard", client, client.B().Ssubscribe().Channel("shard-numbers").Build())
	read("rueidis/cache", func() (string, error) {
		return client.DoCache(ctx, client.B().Get().Key("round").Cache(), time.Hour).ToString()
	})
}

func receiveWithGoRedis(name string, subscriber *redis.PubSub) {
	for event := range subscriber.ChannelWithSubscriptions() {
		if message, isMessage := event.(*redis.Message); isMessage {
			fmt.Println(name, message.Payload)
		} else {
			fmt.Println(name, "subscribed")
		}
	}
}

func receiveWithRueidis(name string, client rueidis.Client, subscribe rueidis.Completed) {
	ctx := rueidis.WithOnSubscriptionHook(context.Background(), func(rueidis.PubSubSubscription) {
		fmt.Println(name, "subscribed")
	})
	err := client.Receive(ctx, subscribe, func(message rueidis.PubSubMessage) { fmt.Println(name, message.Message) })
	log.Println(name, err)
}

func read(name string, get func() (string, error)) {
	last := ""
	for range time.Tick(100 * time.Millisecond) {
		value, err := get()
		if err != nil {
			log.Println(name, err)
		} else if value != last {
			fmt.Println(name, value)
			last = value
		}
	}
}
