package etcdfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// Up to etcd 3.5, a member has a second store, for the version 2 API. That store is not in the database. etcd rebuilds it from the newest
// file member/snap/*.snap and from the later entries of the write-ahead log.

// v2Prefix is the directory of the clients' keys in the version 2 store. etcd keeps its members in another directory.
const v2Prefix = "/1"

// V2Keys returns the sorted keys of the version 2 API that a member has at the given time. The log in walDir may be missing.
func V2Keys(snapDir, walDir string, now time.Time) ([]string, error) {
	s, base, err := readV2Snapshot(snapDir)
	if err != nil {
		return nil, err
	}
	var requests []v2Request
	next := base + 1
	_, err = readWAL(walDir, func(e entry) error {
		if e.index > next {
			return fmt.Errorf("%w: neither it nor a valid file in %s has entry %d", ErrWAL, snapDir, next)
		}
		for len(requests) > 0 && requests[len(requests)-1].index >= e.index {
			requests = requests[:len(requests)-1] // a new leader has replaced this entry
		}
		next = max(e.index, base) + 1
		if r, ok := parseV2(e); ok && e.index > base {
			requests = append(requests, r)
		}
		return nil
	})
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, r := range requests {
		s.apply(r)
	}
	s.expire(now)
	keys := s.get(v2Prefix).keys(nil)
	slices.Sort(keys)
	return keys, nil
}

// DescribeV2Keys describes a result of V2Keys for a message. It names the first few keys.
func DescribeV2Keys(keys []string) string {
	const most = 10
	var names []string
	for _, key := range keys[:min(len(keys), most)] {
		names = append(names, fmt.Sprintf("%q", key))
	}
	if len(keys) > most {
		names = append(names, fmt.Sprintf("and %d more", len(keys)-most))
	}
	return "the keys of etcd's version 2 API: " + strings.Join(names, ", ")
}

// v2Request is an entry of the write-ahead log that may change the version 2 store.
type v2Request struct {
	index uint64
	// method is an HTTP method, SYNC, or one of the methods below.
	method, path, value     string
	dir, recursive, refresh bool
	expires                 time.Time
	now                     time.Time // for SYNC
	// The conditions. A zero value means no condition.
	prevValue               string
	prevIndex               uint64
	mustExist, mustNotExist bool
}

// These methods stand for a raftpb.ConfChange. The request's path is the member's ID, and its value describes the member in JSON.
const (
	addMember    = "add member"
	removeMember = "remove member"
	updateMember = "update member"
)

// parseV2 decodes a change of members, or an etcdserverpb.Request, which etcd 3.7 no longer has. An entry holds a request either bare,
// or as field 2 of InternalRaftRequest. Field 2 of a bare request is its method.
func parseV2(e entry) (r v2Request, ok bool) {
	numbers, texts := wireFields(e.data)
	if e.kind != normalEntry { // the field numbers: 2 Type, 3 NodeID, 4 Context
		methods := [...]string{addMember, removeMember, updateMember, addMember} // the last type adds a learner
		r = v2Request{index: e.index, method: methods[numbers[2]%4], path: fmt.Sprintf("%x", numbers[3]), value: string(texts[4])}
		return r, e.kind == confChangeEntry
	}
	isMethod := func(b []byte) bool {
		return slices.Contains([]string{"PUT", "POST", "DELETE", "QGET", "SYNC"}, string(b))
	}
	if !isMethod(texts[2]) {
		numbers, texts = wireFields(texts[2])
	}
	// The field numbers: 2 Method, 3 Path, 4 Val, 5 Dir, 6 PrevValue, 7 PrevIndex, 8 PrevExist, 9 Expiration, 12 Recursive, 15 Time, 17 Refresh.
	exist, asksExist := numbers[8]
	r = v2Request{
		index: e.index, method: string(texts[2]), path: path.Join("/", string(texts[3])), value: string(texts[4]),
		dir: numbers[5] != 0, recursive: numbers[12] != 0, refresh: numbers[17] != 0, now: time.Unix(0, int64(numbers[15])),
		prevValue: string(texts[6]), prevIndex: numbers[7], mustExist: exist != 0, mustNotExist: asksExist && exist == 0,
	}
	if numbers[9] != 0 {
		r.expires = time.Unix(0, int64(numbers[9]))
	}
	return r, isMethod(texts[2])
}

// wireFields returns a message's varint fields and bytes fields. It stops at invalid data.
func wireFields(b []byte) (numbers map[protowire.Number]uint64, texts map[protowire.Number][]byte) {
	numbers, texts = map[protowire.Number]uint64{}, map[protowire.Number][]byte{}
	for {
		field, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			return numbers, texts
		}
		switch _, _, tag := protowire.ConsumeTag(b); kind {
		case protowire.VarintType:
			numbers[field], _ = protowire.ConsumeVarint(b[tag:])
		case protowire.BytesType:
			texts[field], _ = protowire.ConsumeBytes(b[tag:])
		}
		b = b[n:]
	}
}

// readV2Snapshot reads the newest valid snapshot in dir, and returns the index of its last entry. Like etcd, it skips damaged files.
func readV2Snapshot(dir string) (s *v2Store, index uint64, err error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, 0, err
	}
	for _, file := range slices.Backward(files) {
		if !strings.HasSuffix(file.Name(), ".snap") {
			continue
		}
		b, err := os.ReadFile(filepath.Join(dir, file.Name()))
		if err != nil {
			return nil, 0, err
		}
		sum, outer := wireFields(b)         // snappb.Snapshot: 1 crc, 2 data
		_, snapshot := wireFields(outer[2]) // raftpb.Snapshot: 1 data, 2 metadata
		meta, _ := wireFields(snapshot[2])  // raftpb.SnapshotMetadata: 2 index
		var store v2Store
		if uint32(sum[1]) == crc32.Checksum(outer[2], castagnoli) && json.Unmarshal(snapshot[1], &store) == nil && store.Root.isTree() && store.Root.Children != nil {
			store.scheduleAll(store.Root)
			return &store, meta[2], nil
		}
	}
	return newV2Store(), 0, nil
}
