package etcdfile

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// liveKeys holds a file's current keys. It tells whether a request would change them.
type liveKeys struct {
	sorted []liveKey
	leased map[int64]bool // the leases that have keys
}

type liveKey struct {
	name                        string
	create, mod, version, lease int64
	value                       [sha256.Size]byte
}

func (f *File) liveKeys() (liveKeys, error) {
	keys := map[string]liveKey{}
	for row, err := range f.Rows() {
		var kv mvccpb.KeyValue
		if err == nil {
			err = proto.Unmarshal(row.KeyValue, &kv)
		}
		switch name := string(kv.Key); {
		case err != nil:
			return liveKeys{}, err
		case row.Tombstone || row.Marker():
			delete(keys, name)
		default:
			keys[name] = liveKey{name, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, sha256.Sum256(kv.Value)}
		}
	}
	l := liveKeys{leased: map[int64]bool{}}
	l.sorted = slices.SortedFunc(maps.Values(keys), func(a, b liveKey) int { return cmp.Compare(a.name, b.name) })
	for _, k := range l.sorted {
		if k.lease != 0 {
			l.leased[k.lease] = true
		}
	}
	return l, nil
}

// between returns the keys in a range of etcd's API.
func (l liveKeys) between(key, end []byte) []liveKey {
	find := func(name string) int {
		at, _ := slices.BinarySearchFunc(l.sorted, name, func(k liveKey, name string) int { return cmp.Compare(k.name, name) })
		return at
	}
	from := find(string(key))
	switch {
	case len(end) == 0:
		return l.sorted[from:find(string(key)+"\x00")]
	case bytes.Equal(end, []byte{0}):
		return l.sorted[from:]
	}
	return l.sorted[from:max(from, find(string(end)))]
}

// changedBy reports whether a transaction may change a key.
func (l liveKeys) changedBy(txn *pb.TxnRequest) bool {
	ops := txn.Success
	for _, c := range txn.Compare {
		if c.Target == pb.Compare_VALUE && c.Result != pb.Compare_EQUAL && c.Result != pb.Compare_NOT_EQUAL {
			ops = slices.Concat(txn.Success, txn.Failure) // hashes do not show the order of values
		} else if !l.holds(c) {
			ops = txn.Failure
			break
		}
	}
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		if del := op.GetRequestDeleteRange(); del != nil {
			return len(l.between(del.Key, del.RangeEnd)) > 0
		}
		if nested := op.GetRequestTxn(); nested != nil {
			return l.changedBy(nested)
		}
		return op.GetRequestPut() != nil
	})
}

// holds evaluates a comparison as etcd does.
func (l liveKeys) holds(c *pb.Compare) bool {
	keys := l.between(c.Key, c.RangeEnd)
	if len(keys) == 0 {
		return c.Target != pb.Compare_VALUE && liveKey{}.satisfies(c)
	}
	return !slices.ContainsFunc(keys, func(k liveKey) bool { return !k.satisfies(c) })
}

func (k liveKey) satisfies(c *pb.Compare) bool {
	var order int
	switch c.Target {
	case pb.Compare_VALUE:
		sum := sha256.Sum256(c.GetValue())
		order = bytes.Compare(k.value[:], sum[:])
	case pb.Compare_CREATE:
		order = cmp.Compare(k.create, c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(k.mod, c.GetModRevision())
	case pb.Compare_VERSION:
		order = cmp.Compare(k.version, c.GetVersion())
	case pb.Compare_LEASE:
		order = cmp.Compare(k.lease, c.GetLease())
	}
	switch c.Result {
	case pb.Compare_EQUAL:
		return order == 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	case pb.Compare_GREATER:
		return order > 0
	case pb.Compare_LESS:
		return order < 0
	}
	return true
}
