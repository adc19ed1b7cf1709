// load is a fleet of clients in Go. Each of its 16 channels uses all nodes in turn, as the
// manuals of both stores advise. The scenarios fleet, overload and concurrent describe the load.
//
//	load grpc|etcd ADDRESSES fill                                    stores sessions and pages
//	load grpc|etcd ADDRESSES put|get CLIENTS SECONDS                 prints a Figure of figures.py
//	load grpc|etcd ADDRESSES request CLIENTS SECONDS HOT_SHARE       prints a Figure too
//	load grpc|etcd ADDRESSES closed CONFIG CLIENTS SECONDS           prints a Figure too
//	load grpc|etcd ADDRESSES open CONFIG TIMEOUT [RATE SECONDS]...   prints the Calls of open_loop.py
//
// CONFIG is the file with the service config for kvorum.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // Without this import, gRPC ignores healthCheckConfig.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	pb "program/kvorumpb/v1"
)

// web_workers.py has the same numbers.
const (
	keys  = 100_000
	users = 1_000
	pages = 1_000
	ttl   = 10 * time.Hour
)

var value = strings.Repeat("x", 256)

const (
	connections = 16
	callTimeout = 20 * time.Second
	errorPause  = 10 * time.Millisecond
)

// figure has the fields of Figure in figures.py.
type figure struct {
	Took       []float64 `json:"took"`
	Seconds    float64   `json:"seconds"`
	Calls      int       `json:"calls"`
	Errors     int       `json:"errors"`
	CPUSeconds float64   `json:"cpu_seconds"`
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// measure lets each worker make one call at a time, and prints a figure. The first fifth of the
// time is the warm-up.
func measure(workers int, seconds string, call func(ctx context.Context, worker int) error) {
	var result figure
	var lastError error
	var lock sync.Mutex
	var running sync.WaitGroup
	start, duration := time.Now(), must(time.ParseDuration(seconds+"s"))
	begin, end := start.Add(duration/5), start.Add(duration)
	for worker := range workers {
		running.Go(func() {
			for ended := start; ended.Before(end); {
				started := ended
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				err := call(ctx, worker)
				cancel()
				if err != nil {
					time.Sleep(errorPause)
				}
				ended = time.Now()
				lock.Lock()
				result.Calls++
				if err != nil {
					result.Errors++
					lastError = err
				} else if !ended.Before(begin) {
					result.Took = append(result.Took, ended.Sub(started).Seconds())
				}
				lock.Unlock()
			}
		})
	}
	running.Wait()
	if len(result.Took) == 0 {
		log.Fatal(lastError)
	}
	result.Seconds = time.Since(begin).Seconds()
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	result.CPUSeconds = time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
	json.NewEncoder(os.Stdout).Encode(result)
}

type store interface {
	get(ctx context.Context, key string) error
	put(ctx context.Context, key string) error
	request(ctx context.Context, user, page string) error
}

type kvorum struct {
	pb.KVClient
	ttl time.Duration
}

// documentedChannel returns the options of proto/writing-a-client.md.
func documentedChannel(configFile string) []grpc.DialOption {
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = time.Second
	return []grpc.DialOption{
		grpc.WithDefaultServiceConfig(string(must(os.ReadFile(configFile)))),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: 3 * time.Second, PermitWithoutStream: true,
		}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(40<<20), grpc.MaxRetryRPCBufferSize(40<<20)),
	}
}

func connectKvorum(addresses []string, ttl time.Duration, options ...grpc.DialOption) store {
	nodes := make([]resolver.Address, len(addresses))
	for number, address := range addresses {
		nodes[number].Addr = address
	}
	fixed := manual.NewBuilderWithScheme("fixed")
	fixed.InitialState(resolver.State{Addresses: nodes})
	channel := must(grpc.NewClient("fixed:///", append(options,
		grpc.WithResolvers(fixed),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
	)...))
	return kvorum{pb.NewKVClient(channel), ttl}
}

func (k kvorum) get(ctx context.Context, key string) error {
	return errorOf(k.Get(ctx, &pb.GetRequest{Key: []byte(key)}))
}

func (k kvorum) put(ctx context.Context, key string) error {
	return errorOf(k.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value), TtlMs: k.ttl.Milliseconds()}))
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
	// The default logger prints a line for each failed call.
	return etcd{must(clientv3.New(clientv3.Config{Endpoints: addresses, Logger: zap.NewNop()}))}
}

func (e etcd) get(ctx context.Context, key string) error {
	return errorOf(e.Get(ctx, key))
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

// call has the fields of Call in open_loop.py.
type call struct {
	Due    float64 `json:"due"`
	Sent   float64 `json:"sent,omitempty"`
	Served float64 `json:"served,omitempty"`
}

// openLoop follows the rules of open_loop.py. Each phase is a rate and a number of seconds.
func openLoop(timeout float64, phases []string, put func(ctx context.Context, worker int) error) {
	var calls []*call
	for begin := 0.0; len(phases) > 0; phases = phases[2:] {
		rate, seconds := float(phases[0]), float(phases[1])
		for number := range int(math.Round(rate * seconds)) {
			calls = append(calls, &call{Due: begin + float64(number)/rate})
		}
		begin += seconds
	}
	var running sync.WaitGroup
	start := time.Now()
	at := func(seconds float64) time.Time { return start.Add(time.Duration(seconds * 1e9)) }
	for number, call := range calls {
		time.Sleep(time.Until(at(call.Due)))
		running.Go(func() {
			ctx, cancel := context.WithDeadline(context.Background(), at(call.Due+timeout))
			defer cancel()
			if time.Now().After(at(call.Due + timeout/4)) {
				return
			}
			call.Sent = time.Since(start).Seconds()
			if put(ctx, number) == nil {
				call.Served = time.Since(start).Seconds()
			}
		})
	}
	running.Wait()
	json.NewEncoder(os.Stdout).Encode(calls)
}

func float(text string) float64 { return must(strconv.ParseFloat(text, 64)) }

func connect(kind, mode string, addresses, arguments []string) store {
	if kind == "etcd" {
		return connectEtcd(addresses)
	}
	if mode == "closed" || mode == "open" {
		return connectKvorum(addresses, ttl, documentedChannel(arguments[0])...)
	}
	roundRobin := grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`)
	return connectKvorum(addresses, 0, roundRobin)
}

func main() {
	addresses, mode, arguments := strings.Split(os.Args[2], ","), os.Args[3], os.Args[4:]
	var stores []store
	for range connections {
		stores = append(stores, connect(os.Args[1], mode, addresses, arguments))
	}
	put := func(ctx context.Context, worker int) error {
		return stores[worker%connections].put(ctx, fmt.Sprintf("bench:%08d", rand.Intn(keys)))
	}
	switch mode {
	case "fill":
		fill(stores, "session:%d:data", users)
		fill(stores, "page:%d", pages)
	case "put":
		measure(must(strconv.Atoi(arguments[0])), arguments[1], put)
	case "get":
		measure(must(strconv.Atoi(arguments[0])), arguments[1], func(ctx context.Context, worker int) error {
			return stores[worker%connections].get(ctx, fmt.Sprint("page:", rand.Intn(pages)))
		})
	case "request":
		hotShare := float(arguments[2])
		measure(must(strconv.Atoi(arguments[0])), arguments[1], func(ctx context.Context, worker int) error {
			page := rand.Intn(pages)
			if rand.Float64() < hotShare {
				page = 0
			}
			return stores[worker%connections].request(ctx, strconv.Itoa(rand.Intn(users)), strconv.Itoa(page))
		})
	case "closed":
		fill(stores, "connected:%d", connections*len(addresses))
		measure(must(strconv.Atoi(arguments[1])), arguments[2], put)
	case "open":
		fill(stores, "connected:%d", connections*len(addresses))
		openLoop(float(arguments[1]), arguments[2:], put)
	}
}
