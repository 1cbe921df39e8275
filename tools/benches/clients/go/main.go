// The program of the Go client for compare.py, which describes the tasks.
//
// The rival is go-redis: `SET NX PX`, and DELEX or a script that compares and deletes. It polls a taken lock every millisecond. redsync
// runs on the same library and polls as often, instead of every 50 to 250 ms. Their pool has a connection for each worker.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"sort"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	"ticketlock"
)

const (
	warmUp = time.Second
	poll   = time.Millisecond
	ttl    = 30 * time.Second
	// servicePoolSize is the number of Redis connections in the serve task.
	servicePoolSize = 128
)

var ctx = context.Background()

type result map[string]float64

// pair locks a key, and unlocks it.
type pair func(key string)

func main() {
	services := map[string]func(string, int) pair{"ticketlock": withTicketlock, "redis": withRedis, "redsync": withRedsync}
	var figures result
	switch task := os.Args[1:]; task[0] {
	case "pairs":
		workers := count(task[3])
		figures = pairs(services[task[1]](task[2], workers), workers, count(task[4]), seconds(task[5]))
	case "serve":
		serve(services[task[1]](task[2], servicePoolSize))
		return
	case "burst":
		figures = burst(connect(task[1]), count(task[2]))
	case "many":
		figures = many(connect(task[1]))
	case "hold":
		figures = hold(connect(task[1]), count(task[2]), seconds(task[3]), seconds(task[4]))
	default:
		log.Fatalf("unknown task %q", task[0])
	}
	fmt.Println(string(must(json.Marshal(figures))))
}

func connect(address string) *ticketlock.Client {
	return must(ticketlock.NewClient(ticketlock.ClientOptions{Endpoints: address}))
}

// withTicketlock uses WithLock, which the manual recommends. BENCH_FORM=plain selects the plain lock.
func withTicketlock(address string, _ int) pair {
	client := connect(address)
	options := ticketlock.LockOptions{TTL: ttl}
	if os.Getenv("BENCH_FORM") == "plain" {
		return func(key string) { must(must(client.Lock(ctx, key, options)).Release()) }
	}
	work := func(context.Context, *ticketlock.Lock) error { return nil }
	return func(key string) { must(0, client.WithLock(ctx, key, options, work)) }
}

func withRedis(address string, workers int) pair {
	client := redis.NewClient(&redis.Options{Addr: address, PoolSize: workers})
	release := redis.NewScript(`if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end`)
	hasDelex := os.Getenv("HAS_DELEX") != ""
	return func(key string) {
		var random [16]byte
		must(rand.Read(random[:]))
		value := hex.EncodeToString(random[:])
		for {
			err := client.Do(ctx, "set", key, value, "nx", "px", ttl.Milliseconds()).Err()
			if err != redis.Nil {
				must(0, err)
				break
			}
			time.Sleep(poll)
		}
		if hasDelex {
			must(client.Do(ctx, "delex", key, "ifeq", value).Int())
		} else {
			must(release.Run(ctx, client, []string{key}, value).Int())
		}
	}
}

func withRedsync(address string, workers int) pair {
	locks := redsync.New(goredis.NewPool(redis.NewClient(&redis.Options{Addr: address, PoolSize: workers})))
	return func(key string) {
		mutex := locks.NewMutex(key, redsync.WithExpiry(ttl), redsync.WithRetryDelay(poll), redsync.WithTries(math.MaxInt))
		must(0, mutex.Lock())
		must(mutex.Unlock())
	}
}

func pairs(pair pair, workers, keys int, length time.Duration) result {
	start := time.Now().Add(warmUp)
	end := start.Add(length)
	var mutex sync.Mutex
	var all []time.Duration
	concurrently(workers, func(number int) {
		var durations []time.Duration
		key := keyOf(number % keys)
		for started := time.Now(); started.Before(end); {
			pair(key)
			now := time.Now()
			if now.After(start) && now.Before(end) {
				durations = append(durations, now.Sub(started))
			}
			started = now
		}
		mutex.Lock()
		defer mutex.Unlock()
		all = append(all, durations...)
	})
	sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
	return result{"pairs_per_second": float64(len(all)) / length.Seconds(), "median_microseconds": all[len(all)/2].Seconds() * 1e6}
}

func serve(pair pair) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key := lines.Text()
		go func() {
			pair(key)
			fmt.Println(key)
		}()
	}
}

func burst(client *ticketlock.Client, count int) result {
	started := time.Now()
	failures := countUnreleased(lockAll(client, count, ttl))
	return result{"failures": failures, "seconds": time.Since(started).Seconds()}
}

func hold(client *ticketlock.Client, count int, ttl, length time.Duration) result {
	locks := lockAll(client, count, ttl)
	before := processorTime()
	time.Sleep(length)
	used := processorTime() - before
	return result{"lost": countUnreleased(locks), "cpu_percent": 100 * used.Seconds() / length.Seconds()}
}

// lockAll returns nil for each request that has failed.
func lockAll(client *ticketlock.Client, count int, ttl time.Duration) []*ticketlock.Lock {
	locks := make([]*ticketlock.Lock, count)
	concurrently(count, func(number int) { locks[number], _ = client.Lock(ctx, keyOf(number), ticketlock.LockOptions{TTL: ttl}) })
	return locks
}

func countUnreleased(locks []*ticketlock.Lock) float64 {
	var count atomic.Int64
	concurrently(len(locks), func(number int) {
		if locks[number] == nil || locks[number].Unlock() != nil {
			count.Add(1)
		}
	})
	return float64(count.Load())
}

func concurrently(count int, work func(number int)) {
	var running sync.WaitGroup
	running.Add(count)
	for number := 0; number < count; number++ {
		go func(number int) {
			defer running.Done()
			work(number)
		}(number)
	}
	running.Wait()
}

func processorTime() time.Duration {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func keyOf(number int) string { return "key/" + strconv.Itoa(number) }

func count(text string) int { return must(strconv.Atoi(text)) }

func seconds(text string) time.Duration { return must(time.ParseDuration(text + "s")) }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
