// load keeps unary gRPC calls in flight, as load.py does, with the same arguments and output:
//
//	load HOST:PORT METHOD IN_FLIGHT SECONDS SIZE
package main

import (
	"context"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"
)

const keys = 10_000

// encoded is a codec for messages that are already encoded.
type encoded struct{}

func (encoded) Marshal(message any) ([]byte, error)      { return *message.(*[]byte), nil }
func (encoded) Unmarshal(data []byte, message any) error { *message.(*[]byte) = data; return nil }
func (encoded) Name() string                             { return "proto" }

func main() {
	address, method := os.Args[1], os.Args[2]
	inFlight, _ := strconv.Atoi(os.Args[3])
	size, _ := strconv.Atoi(os.Args[5])
	keyField := protowire.Number(2)
	if strings.HasPrefix(method, "/etcdserverpb.KV/") {
		keyField = 1
	}
	var value []byte
	if strings.HasSuffix(method, "/Put") {
		value = protowire.AppendTag(nil, keyField+1, protowire.BytesType)
		value = protowire.AppendString(value, strings.Repeat("x", size))
	}
	var clients []*grpc.ClientConn
	for range min(inFlight, connections) {
		clients = append(clients, must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))))
	}
	measure(inFlight, os.Args[4], func(ctx context.Context, worker int) error {
		request := protowire.AppendTag(nil, keyField, protowire.BytesType)
		request = protowire.AppendString(request, fmt.Sprintf("bench:%08d", rand.Intn(keys)))
		request = append(request, value...)
		var response []byte
		return clients[worker%len(clients)].Invoke(ctx, method, &request, &response, grpc.ForceCodec(encoded{}))
	})
}
