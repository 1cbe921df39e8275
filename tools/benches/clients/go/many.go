package main

import (
	"context"
	"sort"
	"strconv"
	"time"

	"ticketlock"
)

// many is the task `many ENDPOINT`. For each number of free keys, it returns the median milliseconds of WithLocks with empty work.
func many(client *ticketlock.Client) result {
	keys := make([]string, 100)
	for number := range keys {
		keys[number] = "bench/" + strconv.Itoa(number)
	}
	work := func(context.Context, map[string]*ticketlock.Lock) error { return nil }

	durations := map[int][]time.Duration{}
	start := time.Now().Add(warmUp)
	for time.Since(start) < 5*time.Second {
		for _, count := range []int{1, 2, 10, 100} {
			started := time.Now()
			must(0, client.WithLocks(ctx, keys[:count], ticketlock.LockOptions{TTL: ttl}, work))
			if started.After(start) {
				durations[count] = append(durations[count], time.Since(started))
			}
		}
	}

	medians := result{}
	for count, all := range durations {
		sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
		medians[strconv.Itoa(count)] = float64(all[len(all)/2].Microseconds()) / 1000
	}
	return medians
}
