// fleetload is a fleet of clients in Go. Each of its 16 channels uses all nodes in turn, as the
// manuals of both stores advise. compare.py describes the load.
//
//	fleetload grpc|etcd ADDRESSES fill                                    stores sessions and pages
//	fleetload grpc|etcd ADDRESSES put|request CLIENTS SECONDS HOT_SHARE   prints a Figure of common.py
package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	pb "program/kvorumpb/v1"
)

// library.py has the same numbers.
const (
	keys  = 100_000
	users = 1_000
	pages = 1_000
)

var value = strings.Repeat("x", 256)

type store interface {
	put(ctx context.Context, key string) error
	request(ctx context.Context, user, page string) error
}

type kvorum struct{ pb.KVClient }

func connectKvorum(addresses []string) store {
	nodes := make([]resolver.Address, len(addresses))
	for number, address := range addresses {
		nodes[number].Addr = address
	}
	fixed := manual.NewBuilderWithScheme("fixed")
	fixed.InitialState(resolver.State{Addresses: nodes})
	channel := must(grpc.NewClient(
		"fixed:///",
		grpc.WithResolvers(fixed),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`),
	))
	return kvorum{pb.NewKVClient(channel)}
}

func (k kvorum) put(ctx context.Context, key string) error {
	return errorOf(k.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)}))
}

func (k kvorum) request(ctx context.Context, user, page string) error {
	session := &pb.ListRequest_Prefix{Prefix: []byte("session:" + user + ":")}
	limit := &pb.RateLimitOperation{Limits: []*pb.RateLimit{{
		Key:       []byte("rate_limit:api:" + user),
		Algorithm: pb.RateLimit_SLIDING_LOG,
		Limit:     100,
		WindowMs:  60_000,
		Cost:      1,
	}}}
	cached := transaction(get("page:"+page), get("tag:"+page))
	cached.Consistency = pb.Consistency_LEASE
	view := &pb.AddOperation{Key: []byte("counter:" + page), Amount: 1}
	return errors.Join(
		errorOf(k.List(ctx, &pb.ListRequest{Selection: session})),
		errorOf(k.Txn(ctx, transaction(&pb.Operation{Operation: &pb.Operation_RateLimit{RateLimit: limit}}))),
		errorOf(k.Txn(ctx, cached)),
		errorOf(k.Txn(ctx, transaction(&pb.Operation{Operation: &pb.Operation_Add{Add: view}}))),
	)
}

func transaction(operations ...*pb.Operation) *pb.TxnRequest {
	return &pb.TxnRequest{Transaction: &pb.Transaction{Operations: operations}}
}

func get(key string) *pb.Operation {
	return &pb.Operation{Operation: &pb.Operation_Get{Get: &pb.GetOperation{Key: []byte(key)}}}
}

type etcd struct{ *clientv3.Client }

func connectEtcd(addresses []string) store {
	return etcd{must(clientv3.New(clientv3.Config{Endpoints: addresses}))}
}

func (e etcd) put(ctx context.Context, key string) error {
	return errorOf(e.Put(ctx, key, value))
}

// The rate limit is only a counter that never expires, which favors etcd.
func (e etcd) request(ctx context.Context, user, page string) error {
	return errors.Join(
		errorOf(e.Get(ctx, "session:"+user+":data")),
		e.increment(ctx, "rate_limit:api:"+user),
		errorOf(e.Txn(ctx).Then(clientv3.OpGet("page:"+page), clientv3.OpGet("tag:"+page)).Commit()),
		e.increment(ctx, "counter:"+page),
	)
}

// increment repeats a compare-and-swap until it succeeds.
func (e etcd) increment(ctx context.Context, key string) error {
	current, err := e.Get(ctx, key)
	if err != nil {
		return err
	}
	for records := current.Kvs; ; {
		count, revision := 0, int64(0)
		if len(records) > 0 {
			count, revision = must(strconv.Atoi(string(records[0].Value))), records[0].ModRevision
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		write := clientv3.OpPut(key, strconv.Itoa(count+1))
		response, err := e.Txn(ctx).If(unchanged).Then(write).Else(clientv3.OpGet(key)).Commit()
		if err != nil || response.Succeeded {
			return err
		}
		records = response.Responses[0].GetResponseRange().Kvs
	}
}

func errorOf(_ any, err error) error { return err }

func fill(stores []store, format string, count int) {
	var running sync.WaitGroup
	for first, store := range stores {
		running.Go(func() {
			for number := first; number < count; number += len(stores) {
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				must(0, store.put(ctx, fmt.Sprintf(format, number)))
				cancel()
			}
		})
	}
	running.Wait()
}

func main() {
	connect, addresses, call := connectKvorum, strings.Split(os.Args[2], ","), os.Args[3]
	if os.Args[1] == "etcd" {
		connect = connectEtcd
	}
	var stores []store
	for range connections {
		stores = append(stores, connect(addresses))
	}
	if call == "fill" {
		fill(stores, "session:%d:data", users)
		fill(stores, "page:%d", pages)
		return
	}
	hotShare := must(strconv.ParseFloat(os.Args[6], 64))
	measure(must(strconv.Atoi(os.Args[4])), os.Args[5], func(ctx context.Context, worker int) error {
		store := stores[worker%connections]
		if call == "put" {
			return store.put(ctx, fmt.Sprintf("bench:%08d", rand.Intn(keys)))
		}
		page := rand.Intn(pages)
		if rand.Float64() < hotShare {
			page = 0
		}
		return store.request(ctx, strconv.Itoa(rand.Intn(users)), strconv.Itoa(page))
	})
}
