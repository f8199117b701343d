package main

import (
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"
)

func redisRate(client *redis.Client) {
	limiter := redis_rate.NewLimiter(client)

	check("requests over the limit are refused", func() {
		user := unique("user")
		for _, expected := range []int{1, 1, 1, 0} {
			result, err := limiter.Allow(ctx, user, redis_rate.PerMinute(3))
			must(err)
			expect(result.Allowed, expected)
		}
		must(limiter.Reset(ctx, user))
		result, err := limiter.Allow(ctx, user, redis_rate.PerMinute(3))
		must(err)
		expect([]int{result.Allowed, result.Remaining}, []int{1, 2})
	})

	check("several at once", func() {
		user := unique("several")
		result, err := limiter.AllowN(ctx, user, redis_rate.PerHour(10), 8)
		must(err)
		expect(result.Allowed, 8)
		result, err = limiter.AllowAtMost(ctx, user, redis_rate.PerHour(10), 8)
		must(err)
		expect(result.Allowed, 2)
	})

	check("the limit ends", func() {
		user := unique("short")
		allowed := func() bool {
			result, err := limiter.Allow(ctx, user, redis_rate.Limit{Rate: 1, Burst: 1, Period: time.Second})
			must(err)
			return result.Allowed == 1
		}
		until(func() bool { return !allowed() })
		until(allowed)
	})
}
