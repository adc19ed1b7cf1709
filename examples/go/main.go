// A client of kvorum: writes that are applied once, a transaction, a stream, a list and a watch.
// README.md explains how to run it.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "example.com/shop/kvorumpb/v1"
)

// connect opens one channel to all nodes. The target is a DNS name with the addresses of all nodes,
// or a list of addresses that are separated by commas. It can begin with "kvorum://".
func connect(target string) *grpc.ClientConn {
	target = must(withoutScheme(target))
	writes := &origins{lock: make(chan struct{}, 1), windows: map[string]*window{}}
	// The interceptor retry replaces the retry policy of the service config. It can also retry a
	// write after ABORTED, because every write has an origin.
	options := append(security(), grpc.WithDisableRetry(), grpc.WithChainUnaryInterceptor(writes.number, retry))
	if nodes := strings.Split(target, ","); len(nodes) > 1 {
		var state resolver.State
		for _, node := range nodes {
			state.Addresses = append(state.Addresses, resolver.Address{Addr: node})
		}
		names := manual.NewBuilderWithScheme("kvorum")
		names.InitialState(state)
		target, options = "kvorum:///", append(options, grpc.WithResolvers(names))
	}
	return must(newChannel(target, options...))
}

// withoutScheme returns the addresses of a target of the Python client, whose scheme gRPC does not
// know. It returns other targets unchanged.
func withoutScheme(target string) (string, error) {
	rest, hasScheme := strings.CutPrefix(strings.TrimSpace(target), "kvorum://")
	if !hasScheme {
		return target, nil
	}
	hosts, namespace, _ := strings.Cut(rest, "/")
	if namespace != "" && namespace != "default" {
		return "", fmt.Errorf("remove the namespace %q from the target, and set it in each request", namespace)
	}
	nodes := strings.Split(hosts, ",")
	for i, node := range nodes {
		if nodes[i] = strings.TrimSpace(node); nodes[i] == "" {
			return "", fmt.Errorf("the target %q lacks an address", target)
		}
		if _, _, err := net.SplitHostPort(nodes[i]); err != nil {
			nodes[i] += ":7100"
		}
	}
	return strings.Join(nodes, ","), nil
}

// security returns the options for TLS and a token if KVORUM_TLS_CA is set.
func security() []grpc.DialOption {
	ca := os.Getenv("KVORUM_TLS_CA")
	if ca == "" {
		return []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	}
	return []grpc.DialOption{
		// The certificates of all nodes contain the name "kvorum".
		grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(ca, "kvorum"))),
		grpc.WithPerRPCCredentials(token(os.Getenv("KVORUM_TOKEN"))),
	}
}

// token is sent in the metadata of every call.
type token string

func (t token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(t)}, nil
}

func (token) RequireTransportSecurity() bool { return true }

// window numbers the writes of one registered client ID.
type window struct {
	sync.Mutex
	id, last, acknowledged uint64
	ended                  map[uint64]bool // the numbers above acknowledged
	forgotten              atomic.Bool     // the cluster no longer knows the ID
}

func (w *window) begin() *pb.Origin {
	w.Lock()
	defer w.Unlock()
	w.last++
	return &pb.Origin{ClientId: w.id, Sequence: w.last, Acknowledged: w.acknowledged}
}

// end acknowledges a write as soon as all earlier ones have ended too. Concurrent writes arrive in
// any order, and the cluster refuses a number that is already acknowledged.
func (w *window) end(sequence uint64) {
	w.Lock()
	defer w.Unlock()
	w.ended[sequence] = true
	for w.ended[w.acknowledged+1] {
		w.acknowledged++
		delete(w.ended, w.acknowledged)
	}
}

// origins has a window for each namespace.
type origins struct {
	lock    chan struct{} // unlike a mutex, it lets a caller give up at its deadline
	windows map[string]*window
}

// window registers a client ID if the namespace has no valid one.
func (o *origins) window(ctx context.Context, kv pb.KVClient, namespace string) (*window, error) {
	select {
	case o.lock <- struct{}{}:
		defer func() { <-o.lock }()
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	if w := o.windows[namespace]; w == nil || w.forgotten.Load() {
		registration := &pb.RegisterClientRequest{Namespace: namespace} // retry draws the ID
		if _, err := kv.RegisterClient(ctx, registration); err != nil {
			return nil, err
		}
		o.windows[namespace] = &window{id: registration.ClientId, ended: map[uint64]bool{}}
	}
	return o.windows[namespace], nil
}

// number gives each write an origin, so that it is applied once, however often it is sent.
func (o *origins) number(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	write, ok := request.(interface {
		proto.Message
		GetNamespace() string
		GetOrigin() *pb.Origin
	})
	if !ok {
		return invoke(ctx, method, request, reply, conn, options...)
	}
	w, err := o.window(ctx, pb.NewKVClient(conn), write.GetNamespace())
	if err != nil {
		return err
	}
	origin := w.begin()
	defer w.end(origin.Sequence)
	numbered := proto.Clone(write).ProtoReflect() // other goroutines may send the same request
	numbered.Set(numbered.Descriptor().Fields().ByName("origin"), protoreflect.ValueOf(origin.ProtoReflect()))
	err = invoke(ctx, method, numbered.Interface(), reply, conn, options...)
	if info, _ := details(err); info.GetReason() == "CLIENT_FORGOTTEN" {
		w.forgotten.Store(true) // this write is not repeated: an earlier attempt may have been applied
	}
	return err
}

// isLost reports whether the connection or the leader was lost, or the node has stopped.
func isLost(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.Aborted || code == codes.Canceled
}

// retry sends a call again until it is answered or its deadline has passed.
func retry(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	for {
		if registration, ok := request.(*pb.RegisterClientRequest); ok {
			registration.ClientId = rand.Uint64() // every attempt needs a new one
		}
		err := invoke(ctx, method, request, reply, conn, options...)
		_, delay := details(err)
		if delay == 0 {
			if !isLost(err) {
				return err
			}
			delay = 100 * time.Millisecond
		}
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			// err may say "not applied", which need not be true for earlier attempts.
			return status.FromContextError(fmt.Errorf("%w after: %v", ctx.Err(), err)).Err()
		}
	}
}

// details returns the reason of an error, and the delay before a retry.
func details(err error) (info *errdetails.ErrorInfo, delay time.Duration) {
	for _, detail := range status.Convert(err).Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			info = detail
		case *errdetails.RetryInfo:
			delay = detail.RetryDelay.AsDuration()
		}
	}
	return info, delay
}

// watch prints all changes after a revision. When a stream is lost or silent, the next one
// continues there. After an error with the reason COMPACTED, changes were missed: list the records
// again.
func watch(client pb.WatchClient, prefix string, revision int64) error {
	for lags := 0; ; time.Sleep(100 * time.Millisecond) {
		err := follow(client, prefix, &revision)
		info, delay := details(err)
		if info.GetReason() == "FUTURE_REVISION" && lags < 30 {
			lags++ // The node lags. If this lasts, the cluster was created again.
			continue
		}
		if delay == 0 && err != io.EOF && !isLost(err) {
			return err
		}
		lags = 0
	}
}

// maxSilence is three progress intervals. A node that sends nothing for this long has lost its
// leader, or hangs. Its connection can still work, so gRPC reports no error.
const maxSilence = 15 * time.Second

// follow prints the changes of one stream, and advances the revision. It returns why it has ended.
func follow(client pb.WatchClient, prefix string, revision *int64) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	silence := time.AfterFunc(maxSilence, cancel)
	defer silence.Stop()
	// A node that lags may end the watch, because the next stream goes to another node.
	stream, err := client.Watch(metadata.AppendToOutgoingContext(ctx, "kvorum-redirect", "true"))
	if err != nil {
		return err
	}
	// If this fails, Recv returns the cause.
	stream.Send(&pb.WatchRequest{Request: &pb.WatchRequest_Begin{Begin: &pb.BeginWatch{
		Selection:     &pb.BeginWatch_Prefix{Prefix: []byte(prefix)},
		AfterRevision: new(*revision),
	}}})
	var changes []*pb.Change
	for {
		silence.Reset(maxSilence)
		response, err := stream.Recv()
		silence.Stop() // the time for handling the changes does not count
		if err != nil {
			return err
		}
		for _, update := range response.Updates {
			switch update := update.Update.(type) {
			case *pb.WatchUpdate_Changes:
				for _, change := range update.Changes.Changes {
					if change.Continued { // the next part of a large value
						record := changes[len(changes)-1].Record
						record.Value = append(record.Value, change.Record.Value...)
					} else {
						changes = append(changes, change)
					}
				}
				if update.Changes.Partial {
					continue // the same revision has more changes
				}
				for _, change := range changes {
					fmt.Printf("%s %s %s\n", change.Kind, change.Key, change.GetRecord().GetValue())
				}
				*revision, changes = update.Changes.Revision, nil
			case *pb.WatchUpdate_Progress:
				*revision = update.Progress.Revision
			case *pb.WatchUpdate_Ended:
				return status.ErrorProto(update.Ended)
			}
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	target := os.Getenv("KVORUM_TARGET")
	if len(os.Args) > 1 {
		target = os.Args[1]
	}
	if target == "" {
		log.Fatal("give a target such as 127.0.0.1:7101,127.0.0.1:7102, or set KVORUM_TARGET")
	}
	conn := connect(target)
	defer conn.Close()
	kv := pb.NewKVClient(conn)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	mail := []*pb.IndexEntry{{Index: "mail", Value: []byte("ann@example.org"), Unique: true}}
	ann := &pb.PutRequest{Key: []byte("user:1"), Value: []byte(`"ann"`), IndexEntries: mail}
	put := must(kv.Put(ctx, ann))
	got := must(kv.Get(ctx, &pb.GetRequest{Key: []byte("user:1")}))
	fmt.Printf("%s\n", got.Record.Value)

	_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("user:2"), IndexEntries: mail})
	info, _ := details(err)
	fmt.Println(info.GetReason(), info.GetMetadata()["owner"])

	// Write both records, but only if user:1 has not changed since it was put.
	txn := must(kv.Txn(ctx, &pb.TxnRequest{Transaction: &pb.Transaction{
		Checks: []*pb.Check{{Key: []byte("user:1"), Condition: &pb.Check_Revision{Revision: put.Revision}}},
		Operations: []*pb.Operation{
			{Operation: &pb.Operation_Put{Put: &pb.PutOperation{Key: []byte("user:1"), Value: []byte(`"anna"`)}}},
			{Operation: &pb.Operation_Put{Put: &pb.PutOperation{Key: []byte("user:2"), Value: []byte(`"bob"`)}}},
		},
	}}))
	fmt.Println("succeeded:", txn.Result.Succeeded)

	visit := &pb.TxnRequest{Transaction: &pb.Transaction{Operations: []*pb.Operation{
		{Operation: &pb.Operation_Add{Add: &pb.AddOperation{Key: []byte("visits"), Amount: 1}}},
	}}}
	var visitors sync.WaitGroup
	for range 100 {
		visitors.Go(func() { must(kv.Txn(ctx, visit)) })
	}
	visitors.Wait()
	fmt.Printf("visits: %s\n", must(kv.Get(ctx, &pb.GetRequest{Key: []byte("visits")})).Record.Value)

	chat := newStream(kv, "chat:7")
	for _, message := range []string{"hello", "how are you?", "bye"} {
		if err := chat.append(ctx, message, 1000); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Printf("chat: %s\n", must(chat.last(ctx, 2)))

	list := &pb.ListRequest{Selection: &pb.ListRequest_Prefix{Prefix: []byte("user:")}, PageSize: 1}
	for more := true; more; more = list.PageToken != "" {
		page := must(kv.List(ctx, list))
		for _, record := range page.Records {
			fmt.Printf("%s = %s\n", record.Key, record.Value)
		}
		list.PageToken = page.NextPageToken
	}

	log.Fatal(watch(pb.NewWatchClient(conn), "user:", put.Revision))
}
