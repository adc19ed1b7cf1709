// etcdload puts load on a server with etcd's Go client, over 16 connections:
//
//	etcdload ENDPOINT put|get|update IN_FLIGHT SECONDS   prints a Figure of common.py
//	etcdload ENDPOINT watches|leases|renewed COUNT       prints "ready", and keeps them until stdin ends
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keys     = 10_000
	creators = 64
)

var (
	ctx     = context.Background()
	value   = strings.Repeat("x", 256)
	clients []*clientv3.Client
)

// caller returns the function with which a worker makes one call.
func caller(kind string, worker int) func() error {
	client, own, revision := clients[worker%connections], fmt.Sprint("own:", worker), int64(0)
	return func() (err error) {
		key := fmt.Sprintf("bench:%08d", rand.Intn(keys))
		switch kind {
		case "put":
			_, err = client.Put(ctx, key, value)
		case "get":
			_, err = client.Get(ctx, key)
		case "update": // as Kubernetes writes
			var response *clientv3.TxnResponse
			unchanged := clientv3.Compare(clientv3.ModRevision(own), "=", revision)
			response, err = client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(own, value)).Else(clientv3.OpGet(own)).Commit()
			if err == nil && response.Succeeded {
				revision = response.Header.Revision
			} else if err == nil {
				revision = response.Responses[0].GetResponseRange().Kvs[0].ModRevision
			}
		}
		return err
	}
}

func create(kind string, number int) {
	client, key := clients[number%connections], fmt.Sprint(kind, ":", number)
	switch kind {
	case "watches":
		if response := <-client.Watch(ctx, key, clientv3.WithCreatedNotify()); !response.Created {
			log.Fatal(response.Err())
		}
	case "leases":
		must(client.Put(ctx, key, value, clientv3.WithLease(must(client.Grant(ctx, 3600)).ID)))
	case "renewed": // the client renews after a third of the TTL
		renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, 10)).ID))
		go func() {
			for range renewals {
			}
			log.Fatal("a lease has expired")
		}()
	}
}

func hold(kind string, count int) {
	var workers sync.WaitGroup
	for worker := range creators {
		workers.Go(func() {
			for number := worker; number < count; number += creators {
				create(kind, number)
			}
		})
	}
	workers.Wait()
	fmt.Println("ready")
	must(io.Copy(io.Discard, os.Stdin))
}

func main() {
	for range connections {
		clients = append(clients, must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:2]})))
	}
	kind, count := os.Args[2], must(strconv.Atoi(os.Args[3]))
	if len(os.Args) > 4 {
		var callers []func() error
		for worker := range count {
			callers = append(callers, caller(kind, worker))
		}
		measure(count, os.Args[4], func(_ context.Context, worker int) error { return callers[worker]() })
	} else {
		hold(kind, count)
	}
}
