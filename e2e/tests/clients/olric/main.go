// A program that uses only Olric's ClusterClient, as cc-relay does. It never calls olric.New, which would fill the
// client's table of errors, and so hide replies that other programs can't interpret.
//
//	olric-client -address HOST:PORT [-connect-to HOST:PORT] [-load-while FILE]
package main

import (
	"context"
	"flag"
	"fmt"
	"net"

	"github.com/olric-data/olric"
	"github.com/olric-data/olric/config"
	"github.com/redis/go-redis/v9"
)

// The map that Redis commands use, unless spec.olric.defaultMap names another.
const defaultMap = "cc-relay"

var ctx = context.Background()

func main() {
	address := flag.String("address", "", "the client's one address")
	connectTo := flag.String("connect-to", "", "where connections to that address go, for a DNS name that only pods can resolve")
	loadFile := flag.String("load-while", "", "run a checked load while this file exists, instead of checking each command")
	flag.Parse()

	settings := config.NewClient()
	settings.Dialer = func(ctx context.Context, network, to string) (net.Conn, error) {
		if to != *address {
			return nil, fmt.Errorf("the cache has sent its client to %s instead of %s", to, *address)
		}
		if *connectTo != "" {
			to = *connectTo
		}
		return new(net.Dialer).DialContext(ctx, network, to)
	}
	client := must(olric.NewClusterClient([]string{*address}, olric.WithConfig(settings)))
	if *loadFile != "" {
		runLoad(client, *loadFile)
	} else {
		checkCommands(client, redis.NewClient(&redis.Options{Addr: *address, Dialer: settings.Dialer}), *address)
	}
	check(client.Close(ctx))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}
