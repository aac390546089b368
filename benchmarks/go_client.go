// This program generates load with etcd's Go client for one measurement window, then prints the throughput and
// the leader's term. Its arguments are LOAD SECONDS ENDPOINT...
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const keys, watchers = 10000, 100

var ctx = context.Background()
var value = strings.Repeat("x", 256)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func connect(endpoint string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
}

func findLeader(endpoints []string) string {
	for ; ; time.Sleep(100 * time.Millisecond) {
		for _, endpoint := range endpoints {
			client := connect(endpoint)
			status := must(client.Status(ctx, endpoint))
			client.Close()
			if status.Leader == status.Header.MemberId {
				return endpoint
			}
		}
	}
}

func key(number int64) string { return fmt.Sprintf("keys/%05d", number%keys) }

// repeat keeps inFlight calls running for the duration of the window and returns the number of calls made.
func repeat(inFlight int, window time.Duration, call func(int64)) int64 {
	var count int64
	var callers sync.WaitGroup
	end := time.Now().Add(window)
	for i := 0; i < inFlight; i++ {
		callers.Add(1)
		go func() {
			defer callers.Done()
			for time.Now().Before(end) {
				call(atomic.AddInt64(&count, 1))
			}
		}()
	}
	callers.Wait()
	return count
}

// watch counts the events for all keys and exits the program if a revision is skipped.
func watch(client *clientv3.Client, events *int64) {
	responses := client.Watch(ctx, "keys/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	revision := (<-responses).Header.Revision
	go func() {
		for response := range responses {
			for _, event := range response.Events {
				if revision++; event.Kv.ModRevision != revision {
					log.Fatalf("got revision %d, expected %d", event.Kv.ModRevision, revision)
				}
			}
			atomic.AddInt64(events, int64(len(response.Events)))
		}
		log.Fatal("a watch was closed unexpectedly")
	}()
}

func main() {
	load, leader := os.Args[1], findLeader(os.Args[3:])
	window := time.Duration(must(strconv.ParseFloat(os.Args[2], 64)) * float64(time.Second))
	client := connect(leader)
	put := func(number int64) { must(client.Put(ctx, key(number), value)) }
	var count int64
	for i := 0; i < watchers; i++ {
		if load == "watch" {
			watch(client, &count)
		} else if load == "watch-apart" {
			watch(connect(leader), &count)
		}
	}
	began := time.Now()
	switch load {
	case "fill":
		for count < keys {
			var puts []clientv3.Op
			for ; len(puts) < 100; count++ {
				puts = append(puts, clientv3.OpPut(key(count), value))
			}
			must(client.Txn(ctx).Then(puts...).Commit())
		}
	case "put":
		count = repeat(64, window, put)
	case "get":
		count = repeat(64, window, func(number int64) { must(client.Get(ctx, key(number))) })
	case "list":
		count = repeat(1, window, func(int64) {
			if len(must(client.Get(ctx, "keys/", clientv3.WithPrefix())).Kvs) != keys {
				log.Fatal("keys are missing")
			}
		})
	default:
		for puts := repeat(16, window, put); atomic.LoadInt64(&count) < puts*watchers; {
			time.Sleep(time.Millisecond)
		}
	}
	rate := float64(count) / time.Since(began).Seconds()
	fmt.Println(rate, must(client.Status(ctx, leader)).RaftTerm)
}
