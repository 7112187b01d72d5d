package mvcc

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestPutRoundTrip(t *testing.T) {
	for _, key := range []string{"a", "\x00", "\xff\xff", strings.Repeat("k", 70_000)} {
		for _, v := range []Version{
			{Main: 2, Create: 2, Count: 1},
			{Main: math.MaxInt64, Create: 2, Count: math.MaxInt64, Sub: math.MaxInt32, Size: math.MaxInt32, Lease: math.MaxInt64},
			{Main: 9, Create: 3, Count: 4, Sub: 7, Size: 1, Lease: -5},
		} {
			gotKey, got, err := decodePut(appendPut(nil, key, &v))
			if err != nil || gotKey != key || got != v {
				t.Errorf("%.10q %+v came back as %.10q %+v, %v", key, v, gotKey, got, err)
			}
		}
	}
}

func TestDeleteRoundTrip(t *testing.T) {
	var keys []string
	for i := range 20_000 {
		keys = append(keys, fmt.Sprintf("/registry/%d/%05d", i%3, i))
	}
	keys = append(keys, strings.Repeat("x", 100_000), "\x00")
	slices.Sort(keys)
	var got []string
	for rest := keys; len(rest) > 0; {
		meta, n := appendDelete(nil, 77, int32(len(got)), rest)
		if n < 1 || n > 1 && len(meta) > maxDeleteMeta+64 {
			t.Fatalf("%d keys in %d bytes", n, len(meta))
		}
		main, sub, some, _, err := decodeDelete(meta)
		if err != nil || main != 77 || int(sub) != len(got) || len(some) != n {
			t.Fatalf("revision %d, sub %d, %d keys, %v", main, sub, len(some), err)
		}
		got, rest = append(got, some...), rest[n:]
	}
	if !slices.Equal(got, keys) {
		t.Fatal("the keys did not come back as they were")
	}
}

// TestKeyValueBytes compares AppendKeyValue with protobuf's encoding.
func TestKeyValueBytes(t *testing.T) {
	for _, v := range []Version{{}, {Main: 1}, {Main: math.MaxInt64, Create: 127, Count: 128, Lease: -1}} {
		for _, key := range []string{"", "k", strings.Repeat("k", 300)} {
			for _, value := range [][]byte{nil, {0}, bytes.Repeat([]byte{1}, 20_000)} {
				want, err := proto.MarshalOptions{Deterministic: true}.Marshal(&mvccpb.KeyValue{Key: []byte(key), Value: value,
					CreateRevision: v.Create, ModRevision: v.Main, Version: v.Count, Lease: v.Lease})
				if err != nil {
					t.Fatal(err)
				}
				got := AppendKeyValue([]byte("head"), key, &v, value)
				if !bytes.Equal(got, append([]byte("head"), want...)) {
					t.Errorf("AppendKeyValue(%+v) = %x, want the prefix and %x", v, got, want)
				}
				if n := KeyValueSize(key, &v, len(value)); n != len(want) {
					t.Errorf("%+v: size %d, want %d", v, n, len(want))
				}
			}
		}
	}
}

// Loading a malformed entry returns an error and never panics.
func FuzzLoad(f *testing.F) {
	huge := []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01}
	f.Add(KindPut, appendPut(nil, "k", &Version{Main: 2, Create: 2, Count: 1, Lease: 7}))
	meta, _ := appendDelete(nil, 3, 0, []string{"k", "kk"})
	f.Add(KindDelete, meta)
	f.Add(KindDelete, append([]byte{3, 0, 1, 0}, huge...))
	f.Add(KindDelete, append(append([]byte{3, 0, 1}, huge...), 0))
	f.Add(KindDelete, append([]byte{3, 0}, huge...))
	f.Add(KindLease, appendInts(nil, 7, 100, 0))
	f.Add(KindLeaseRevoked, appendInts(nil, 7))
	f.Add(KindCompaction, appendInts(nil, 2))
	f.Add(KindAlarm, appendInts(nil, 1, 1, 1))
	f.Add(KindMember, []byte{1})
	f.Add(KindJoined, []byte{1, 0, 8, 7})
	f.Add(KindJoined, []byte{1, 1, 8, 7})
	f.Add(KindJoined, []byte{1, 2, 8, 7})
	f.Add(KindUser, []byte{2, 0, 10, 1, 'u'})
	f.Add(KindUser, []byte{2, 1, 10, 1, 'u'})
	f.Add(KindRole, []byte{2, 0, 10, 1, 'r'})
	f.Add(KindRole, []byte{2, 1, 10, 9, 'r'})
	f.Add(KindBarrier, []byte{0})
	f.Add(uint8(200), []byte{0})
	f.Fuzz(func(t *testing.T, kind uint8, meta []byte) {
		b := NewIndex().Edit(true)
		first := drivers.Entry{Position: 1, Kind: KindPut, Meta: appendPut(nil, "k", &Version{Main: 2, Create: 2, Count: 1})}
		if err := b.Load([]drivers.Entry{first}); err != nil {
			t.Fatal(err)
		}
		e := drivers.Entry{Position: 2, Kind: kind, Meta: meta}
		if err := b.Load([]drivers.Entry{e}); err != nil && !errors.Is(err, ErrBadEntry) {
			t.Errorf("kind %d, %x: got %v, want ErrBadEntry", kind, meta, err)
		}
		ix := b.Index(drivers.End{Position: 2})
		_, _ = ix.Events(&e, 0)
		_ = ix.NewHasher(10).Add(&e)
	})
}

// A reader that skipped a malformed entry would serve, hash or back up a store with a hole.
func TestMalformedEntriesAreRefused(t *testing.T) {
	put := appendPut(nil, "k", &Version{Main: 2, Create: 2, Count: 1})
	deletion, _ := appendDelete(nil, 2, 0, []string{"k"})
	for name, e := range map[string]drivers.Entry{
		"a put without a key":           {Kind: KindPut, Meta: put[:len(put)-1]},
		"a put of version 0":            {Kind: KindPut, Meta: appendPut(nil, "k", &Version{Main: 2, Create: 2})},
		"a delete of no keys":           {Kind: KindDelete, Meta: appendInts(nil, 2, 0, 0)},
		"an expiry without a lease":     {Kind: KindDelete, Meta: appendOrigin(deletion, Cause{Reason: LeaseExpired}, "")},
		"a put by an empty name":        {Kind: KindPutBy, Meta: append([]byte{0}, put...)},
		"a name beyond the end":         {Kind: KindDeleteBy, Meta: []byte{9, 'u'}},
		"a short lease":                 {Kind: KindLease, Meta: appendInts(nil, 1, 60)},
		"a long compaction":             {Kind: KindCompaction, Meta: appendInts(nil, 2, 2)},
		"a user with trailing bytes":    {Kind: KindUser, Meta: []byte{2, 0, 10, 1, 'u', 0xff}},
		"a short authentication":        {Kind: KindAuth, Meta: appendInts(nil, 2)},
		"auth revision 0":               {Kind: KindAuth, Meta: appendInts(nil, 0, 1)},
		"authentication in state 2":     {Kind: KindAuth, Meta: appendInts(nil, 2, 2)},
		"authentication in state -1":    {Kind: KindAuth, Meta: appendInts(nil, 2, -1)},
		"a member without a cluster":    {Kind: KindMember},
		"a member with trailing bytes":  {Kind: KindMember, Meta: []byte{1, 8, 7, 0xff}},
		"a member in state 2":           {Kind: KindJoined, Meta: []byte{1, 2, 8, 7}},
		"a short record of a standby":   {Kind: KindStandby, Meta: []byte{standbyMeta, standbyVersion, byte(Following)}},
		"a standby in an unknown phase": {Kind: KindStandby, Meta: Standby{Phase: Owner + 1}.entry().Meta},
		"an unknown kind":               {Kind: 200},
	} {
		e.Position = 7
		log := []drivers.Entry{e}
		_, err := Decode(&e)
		readers := map[string]error{
			"Decode":        err,
			"Builder":       NewIndex().Edit(false).Load(log),
			"Loader":        NewLoader().Load(log),
			"LoadLean":      NewLoader().LoadLean(log),
			"Dump":          NewDump(NewIndex()).Add(&e, func(*Row) error { return nil }),
			"LineageReader": new(LineageReader).Add(&e),
			"LeaseEnds":     new(LeaseEnds).Add(log),
		}
		if changesKeys(e.Kind) {
			readers["Hasher"] = NewIndex().NewHasher(2).Add(&e)
		}
		if e.Kind == KindPut || e.Kind == KindPutBy || e.Kind == KindDeleteBy { // Events does not read the cause of a delete
			_, readers["Events"] = NewIndex().Events(&e, 0)
		}
		for reader, err := range readers {
			if !errors.Is(err, ErrBadEntry) {
				t.Errorf("%s: %s returned %v, want ErrBadEntry", name, reader, err)
			}
		}
		assert.Fails(t, readers["Builder"], "position 7")
		assert.Fails(t, readers["Loader"], "position 7")
	}
}

func TestDeleteStoresACommonPrefixOnce(t *testing.T) {
	meta, _ := appendDelete(nil, 2, 0, []string{"/registry/pods/a", "/registry/pods/b", "/registry/pods/c"})
	assert.Equal(t, bytes.Count(meta, []byte("/registry/pods/")), 1)
}
