package main

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	pb "example.com/shop/kvorumpb/v1"
)

// stream is a Stream of the clients for Python and Node.js. proto/patterns.md has its keys,
// and the further steps of a reader that waits for new entries.
type stream struct {
	kv     pb.KVClient
	prefix string
}

func newStream(kv pb.KVClient, name string) stream {
	escaped := strings.NewReplacer("%", "%25", ":", "%3A", "\x00", "%00", "{}", "%7B}").Replace(name)
	hash := sha256.Sum256([]byte(escaped))
	return stream{kv, fmt.Sprintf("stream:%s:{%x}:", escaped, hash[:4])}
}

// append adds a value as JSON, and deletes the oldest entries beyond maxLength.
func (s stream) append(ctx context.Context, value any, maxLength int64) error {
	data, err := json.Marshal(value)
	if err != nil {
		return err
	}
	entry := &pb.AppendOperation{Prefix: []byte(s.prefix), Values: [][]byte{data}, MaxLength: maxLength}
	_, err = s.kv.Txn(ctx, &pb.TxnRequest{Transaction: &pb.Transaction{
		Operations: []*pb.Operation{{Operation: &pb.Operation_Append{Append: entry}}},
	}})
	return err
}

// last returns the values of the newest entries, the oldest of them first.
func (s stream) last(ctx context.Context, count int32) (values []json.RawMessage, err error) {
	state := &pb.Check{Key: []byte(s.prefix + "state"), Condition: &pb.Check_Exists{Exists: true}}
	entries := &pb.KeyRange{Start: []byte(s.prefix + "0"), End: []byte(s.prefix + ":")}
	list := &pb.ListOperation{Range: entries, Limit: count, Reverse: true}
	txn, err := s.kv.Txn(ctx, &pb.TxnRequest{Transaction: &pb.Transaction{
		Checks:     []*pb.Check{state}, // The entries of an expired stream can still be stored.
		Operations: []*pb.Operation{{Operation: &pb.Operation_List{List: list}}},
	}})
	if err != nil || !txn.Result.Succeeded {
		return nil, err
	}
	found := txn.Result.Results[0].GetList()
	if found.More && len(found.Records) < int(count) {
		return nil, fmt.Errorf("%d entries are too large for one response", count)
	}
	for _, record := range slices.Backward(found.Records) {
		values = append(values, record.Value)
	}
	return values, nil
}
