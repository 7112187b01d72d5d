package etcdfile

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

func withBytes(message []byte, field protowire.Number, content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(message, field, protowire.BytesType), content)
}

// dirWith returns a new directory with one file.
func dirWith(t *testing.T, name string, data []byte) string {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
		t.Fatal(err)
	}
	return dir
}

// FuzzWALFile reads any bytes as a write-ahead log. The only error is ErrWAL.
func FuzzWALFile(f *testing.F) {
	w := newWAL(0, 7)
	w.snapshot(5)
	w.entry(6, 3)
	w.entry(7, 40)
	f.Add(w.bytes)
	f.Add(binary.LittleEndian.AppendUint64(slices.Clone(w.bytes), 1<<55))
	f.Fuzz(func(t *testing.T, data []byte) {
		if got, err := ReadWAL(dirWith(t, firstWAL, data)); err != nil && !errors.Is(err, ErrWAL) || err == nil && got.Member == 0 {
			t.Errorf("got %+v and error %v", got, err)
		}
	})
}

// FuzzWALRecords writes any records with the right checksums. If etcd's own types decode them, ReadWAL must find the same numbers.
func FuzzWALRecords(f *testing.F) {
	f.Add(numbers(7, 0xc1), numbers(5, 1), withBytes(numbers(0, 3, 6), 4, []byte("request")))
	f.Fuzz(func(t *testing.T, metadata, snapshot, entry []byte) {
		w := new(walFile)
		w.record(walMetadata, metadata)
		w.record(walSnapshot, snapshot)
		w.record(walEntry, entry)
		got, err := ReadWAL(dirWith(t, firstWAL, w.bytes))
		m, s, e := new(etcdserverpb.Metadata), new(walpb.Snapshot), new(raftpb.Entry)
		if errors.Join(proto.Unmarshal(metadata, m), proto.Unmarshal(snapshot, s), proto.Unmarshal(entry, e)) != nil || m.GetNodeID() == 0 {
			return
		}
		if want := (WAL{Member: m.GetNodeID(), Cluster: m.GetClusterID(), Last: max(s.GetIndex(), e.GetIndex())}); err != nil || got != want {
			t.Errorf("got %+v and error %v, want %+v", got, err, want)
		}
	})
}

// FuzzV2 replays any snapshot of the version 2 store, and any entries after it. The files have the right checksums.
func FuzzV2(f *testing.F) {
	request := func(method, path string, more ...byte) []byte {
		return withBytes(nil, 2, withBytes(withBytes(withBytes(more, 2, []byte(method)), 3, []byte(path)), 4, []byte("value")))
	}
	s := newV2Store()
	s.apply(v2Request{method: "PUT", path: "/1/dir/key", value: "value", expires: time.Unix(2_000_000_000, 0).UTC()})
	s.apply(v2Request{method: addMember, path: "7", value: `{"peerURLs":["http://a"]}`})
	snapshot, err := json.Marshal(s)
	if err != nil {
		f.Fatal(err)
	}
	member := withBytes(numbers(1, 0, 8), 4, []byte(`{"peerURLs":["http://b"],"isLearner":true}`))
	f.Add(snapshot, request("PUT", "/1/a/b", 9<<3, 5), request("POST", "/1/dir"), member)
	f.Add(snapshot, request("DELETE", "/1/dir", 12<<3, 1), request("SYNC", ""), numbers(1, 1, 7))
	f.Add([]byte(`{"Root":{"Children":{"1":null}}}`), request("PUT", "/1/a"), []byte{}, member)
	f.Add([]byte(`{"Root":{}}`), request("PUT", "/1/a"), []byte{}, member)
	f.Fuzz(func(t *testing.T, snapshot, first, second, member []byte) {
		inner := withBytes(withBytes(nil, 1, snapshot), 2, numbers(0, 1))
		snapDir := dirWith(t, "1.snap", withBytes(numbers(uint64(crc32.Checksum(inner, castagnoli))), 2, inner))
		w := newWAL(0, 7)
		w.record(walEntry, numbers(normalEntry, 1, 1))
		w.record(walEntry, withBytes(numbers(normalEntry, 1, 2), 4, first))
		w.record(walEntry, withBytes(numbers(confChangeEntry, 1, 3), 4, member))
		w.record(walEntry, withBytes(numbers(normalEntry, 1, 4), 4, second))
		if keys, err := V2Keys(snapDir, dirWith(t, firstWAL, w.bytes), time.Unix(1_700_000_000, 0)); err != nil || !slices.IsSorted(keys) {
			t.Errorf("got the keys %q and error %v", keys, err)
		}
	})
}

// FuzzFields compares scanKeyValue with the protobuf library, and checks that a lease survives encoding and decoding.
func FuzzFields(f *testing.F) {
	kv, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte("key"), Value: []byte("value"), CreateRevision: 2, ModRevision: 300, Version: 4, Lease: -1})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(kv)
	f.Add((&Lease{ID: -7, TTL: 60, Remaining: 5}).marshal())
	f.Fuzz(func(t *testing.T, data []byte) {
		want := new(mvccpb.KeyValue)
		wantErr := proto.Unmarshal(data, want)
		key, mod, err := scanKeyValue(data)
		if (err == nil) != (wantErr == nil) || err == nil && (!bytes.Equal(key, want.Key) || mod != want.ModRevision) {
			t.Errorf("got %q, %d and error %v, want %v and error %v", key, mod, err, want, wantErr)
		}
		if l, err := parseLease(data); err == nil {
			if again, err := parseLease(l.marshal()); err != nil || again != l {
				t.Errorf("%+v came back as %+v, with error %v", l, again, err)
			}
		}
	})
}
