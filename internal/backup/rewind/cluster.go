package rewind

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file reads the running cluster for a comparison. The reads name no revision, so a compaction cannot stop them. Each write
// compares its key's revision, so the reads need not be of one moment.

// listPage is the number of keys in one answer of the cluster.
const listPage = 5000

func keysOf(r mvcc.Range) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(r.Start), RangeEnd: []byte(cmp.Or(r.End, "\x00")), KeysOnly: true}
}

// explainRange adds the remedy if the user may not list the selected keys. Without the list, a missing key looks like a hidden one.
func explainRange(err error) error {
	if s := status.Convert(err); s.Code() == codes.PermissionDenied {
		return fmt.Errorf("%s: the user must be allowed to read all keys under the prefix. Give a longer prefix, or --exclude the other keys", s.Message())
	}
	return err
}

// listKeys fills p.keys, and returns the cluster's revision.
func (p *comparison) listKeys(ctx context.Context) (revision int64, err error) {
	for _, r := range p.selected.Ranges {
		for key, v := range p.index.Scan(r, p.index.Rev) {
			if p.selected.Has(key) {
				p.keys = append(p.keys, &pastKey{Step: &Step{Key: []byte(key), Then: v.Main, Lease: v.Lease, Size: int(v.Size), created: v.Create}, version: v})
			}
		}
	}
	past := p.keys
	var listed int64
	for _, r := range p.selected.Ranges {
		req := keysOf(r)
		req.Limit = listPage
		for more := true; more; {
			resp, err := pb.NewKVClient(p.conn).Range(ctx, req)
			if err != nil {
				return 0, explainRange(err)
			}
			for _, kv := range resp.Kvs {
				if k := findKey(past, string(kv.Key)); k != nil {
					k.Now = kv.ModRevision
				} else if p.selected.Has(string(kv.Key)) {
					p.keys = append(p.keys, &pastKey{Step: &Step{Key: kv.Key, Now: kv.ModRevision}})
				}
			}
			listed += int64(len(resp.Kvs))
			p.Observer.Progress("listing the cluster's keys", listed, 0)
			revision = resp.Header.GetRevision()
			more = resp.More && len(resp.Kvs) > 0
			if more {
				req.Key = append(slices.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
			}
		}
	}
	slices.SortFunc(p.keys, func(a, b *pastKey) int { return bytes.Compare(a.Key, b.Key) })
	return revision, nil
}

// readCurrent takes the digests of the keys that both sides have.
func (p *comparison) readCurrent(ctx context.Context) error {
	if p.OnlyDeleted {
		return nil
	}
	both := slices.DeleteFunc(slices.Clone(p.keys), func(k *pastKey) bool { return k.Then == 0 || k.Now == 0 })
	for from := 0; from < len(both); {
		p.Observer.Progress("reading the cluster's values", int64(from), int64(len(both)))
		to := from
		for size := 0; to < len(both) && to-from < p.MaxOps && size < txnBytes; to++ {
			size += both[to].Size + len(both[to].Key)
		}
		if err := p.digest(ctx, both[from:to]); err != nil {
			return err
		}
		from = to
	}
	return nil
}

// digest reads keys in one transaction, or in several if the server refuses that.
func (p *comparison) digest(ctx context.Context, keys []*pastKey) error {
	txn := new(pb.TxnRequest)
	for _, k := range keys {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: k.Key}}})
	}
	resp, err := pb.NewKVClient(p.conn).Txn(ctx, txn)
	switch damaged := status.Code(err) == codes.DataLoss && !isCorrupt(err); {
	case (damaged || isTooLarge(err)) && len(keys) > 1:
		if err := p.digest(ctx, keys[:len(keys)/2]); err != nil {
			return err
		}
		return p.digest(ctx, keys[len(keys)/2:])
	case damaged:
		return nil // a damaged value differs from every old one, and the rewind may be meant to replace it
	case err != nil:
		return err
	case len(resp.Responses) != len(keys):
		return fmt.Errorf("the server has returned results for %d of %d reads", len(resp.Responses), len(keys))
	}
	for i, k := range keys {
		var kv *mvccpb.KeyValue
		if kvs := resp.Responses[i].GetResponseRange().GetKvs(); len(kvs) > 0 {
			kv = kvs[0]
		}
		k.Now = kv.GetModRevision()
		if kv != nil && len(kv.Value) == k.Size && kv.Lease == k.Lease {
			sum := sha256.Sum256(kv.Value)
			k.digest = &sum
		}
	}
	return nil
}

// isCorrupt reports whether the server refuses all requests because of the alarm CORRUPT.
func isCorrupt(err error) bool { return rpctypes.Error(err) == rpctypes.ErrCorrupt }
