package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

// With its default options, rueidis detects whether the server is a Redis Cluster, and has a client-side cache.
func rueidisCache(writer *redis.Client) {
	reader, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{writer.Options().Addr}})
	must(err)
	read := func(key string) rueidis.RedisResult {
		return reader.DoCache(ctx, reader.B().Get().Key(key).Cache(), time.Hour)
	}
	isCached := func(key, expected string) func() bool {
		return func() bool {
			result := read(key)
			value, _ := result.ToString()
			return result.IsCacheHit() && value == expected
		}
	}

	info, err := writer.Info(ctx, "cluster").Result()
	must(err)
	if strings.Contains(info, "cluster_enabled:0") {
		check("a single Redis takes keys of several slots in one command, in any database", func() {
			client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{writer.Options().Addr}, SelectDB: 2})
			must(err)
			defer client.Close()
			first, second := unique("first"), unique("second")
			write := client.B().Mset().KeyValue().KeyValue(first, "a").KeyValue(second, "b").Build()
			must(client.Do(ctx, write.ToRetryable()).Error())
			values, err := client.Do(ctx, client.B().Mget().Key(first, second).Build()).AsStrSlice()
			must(err)
			if found := strings.Join(values, " "); found != "a b" {
				must(fmt.Errorf("MGET has returned %q", found))
			}
		})
	}

	check("changes and deletions reach the cache of the client", func() {
		for range 10 {
			key := unique("changed")
			for _, value := range []string{"a", "b"} {
				must(writer.Set(ctx, key, value, 0).Err())
				until(isCached(key, value))
			}
			must(writer.Del(ctx, key).Err())
			until(func() bool { return rueidis.IsRedisNil(read(key).Error()) })
		}
	})

	check("one changed key invalidates its part of a list of keys", func() {
		keys := []string{unique("listed"), unique("listed"), unique("listed")}
		for _, value := range []string{"a", "b"} {
			must(writer.Set(ctx, keys[1], value, 0).Err())
			until(func() bool {
				values, err := rueidis.MGetCache(reader, ctx, time.Hour, keys)
				must(err)
				message := values[keys[1]]
				found, _ := message.ToString()
				return found == value
			})
		}
	})
}
