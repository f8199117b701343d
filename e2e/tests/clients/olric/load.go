package main

import (
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/olric-data/olric"
)

const (
	writers       = 4
	keysPerWriter = 500
	lockers       = 2
	// Between two steps of a worker, which leaves CPU for the cache on a small machine.
	pause = 2 * time.Millisecond
)

// Runs workers until the file is gone. The program ends with the first error, and with the first read that doesn't
// return the last write.
func runLoad(client *olric.ClusterClient, file string) {
	dm := must(client.NewDMap("load"))
	var steps, locks atomic.Int64
	repeat := func(step func()) {
		for _, err := os.Stat(file); err == nil; _, err = os.Stat(file) {
			step()
			steps.Add(1)
			time.Sleep(pause)
		}
	}
	var workers sync.WaitGroup
	workers.Add(writers + lockers)
	for number := range writers {
		go func() {
			defer workers.Done()
			own := writer{dm: dm, prefix: fmt.Sprint(number, ":"), values: map[string]string{}}
			repeat(own.step)
			for key := range own.values {
				own.verify(key)
			}
		}()
	}
	check(dm.Put(ctx, "guarded", 0))
	for range lockers {
		go func() {
			defer workers.Done()
			repeat(func() {
				incrementUnderLock(dm)
				locks.Add(1)
			})
		}()
	}
	workers.Wait()
	expect(must(must(dm.Get(ctx, "guarded")).Int64()), locks.Load())
	fmt.Printf("%d steps without an error, %d of them under a lock\n", steps.Load(), locks.Load())
}

// The only client of its keys, so it knows their values. The empty value stands for a deleted key.
type writer struct {
	dm     olric.DMap
	prefix string
	values map[string]string
	steps  int
}

func (w *writer) step() {
	w.steps++
	// A command that is lost or executed twice shows here.
	expect(must(w.dm.Incr(ctx, w.prefix+"steps", 1)), w.steps)

	key := fmt.Sprint(w.prefix, rand.IntN(keysPerWriter))
	w.verify(key)
	if rand.IntN(10) == 0 {
		must(w.dm.Delete(ctx, key))
		w.values[key] = ""
	} else {
		w.values[key] = fmt.Sprint(w.steps)
		check(w.dm.Put(ctx, key, w.values[key], olric.EX(time.Hour)))
	}
}

func (w *writer) verify(key string) {
	if w.values[key] == "" {
		expect(isMissing(w.dm, key), true)
	} else {
		expect(text(w.dm, key), w.values[key])
	}
}

// Loses increments if two clients ever hold the lock at the same time.
func incrementUnderLock(dm olric.DMap) {
	lock := must(dm.LockWithTimeout(ctx, "lock", time.Minute, time.Minute))
	count := must(must(dm.Get(ctx, "guarded")).Int64())
	check(dm.Put(ctx, "guarded", count+1))
	check(lock.Unlock(ctx))
}
