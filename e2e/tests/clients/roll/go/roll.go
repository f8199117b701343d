package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

const (
	workers = 3
	burst   = 5
)

type increment func(key string) (int64, error)

// roll counts with go-redis and rueidis during a rolling restart. See roll.rs for the arguments and the output.
func roll(address, authority, running string) {
	pem, err := os.ReadFile(authority)
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	var group sync.WaitGroup
	for transport, config := range map[string]*tls.Config{"plain": nil, "tls": {RootCAs: roots}} {
		for library, client := range clients(address, config) {
			for worker := range workers {
				group.Go(func() { count(library+"/"+transport, worker, client, running) })
			}
		}
	}
	group.Wait()
}

func clients(address string, config *tls.Config) map[string]increment {
	ctx := context.Background()
	goRedis := redis.NewClient(&redis.Options{Addr: address, TLSConfig: config})
	connect := func() rueidis.Client {
		client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, TLSConfig: config})
		if err != nil {
			log.Fatal(err)
		}
		return client
	}
	plain, retrying := connect(), connect()
	return map[string]increment{
		"go-redis": func(key string) (int64, error) { return goRedis.Incr(ctx, key).Result() },
		"rueidis":  func(key string) (int64, error) { return plain.Do(ctx, plain.B().Incr().Key(key).Build()).AsInt64() },
		"rueidis+setting": func(key string) (int64, error) {
			return retrying.Do(ctx, retrying.B().Incr().Key(key).Build().ToRetryable()).AsInt64()
		},
	}
}

func count(name string, worker int, client increment, running string) {
	var failed, last int64
	for _, gone := os.Stat(running); gone == nil; _, gone = os.Stat(running) {
		value, err := client(fmt.Sprintf("%s/%d", name, worker))
		if err != nil || value != last+1 {
			failed++
			log.Println(name, value, err)
		}
		if err == nil {
			last = value
		}
		if last%burst == 0 {
			time.Sleep(50 * time.Millisecond)
		}
	}
	fmt.Println(name, failed)
}
