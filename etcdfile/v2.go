package etcdfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"os"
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
//
// V2Keys never omits a key. It does not evaluate conditions, so the result may have keys that a conditional delete has removed.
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
		if r, ok := parseV2(e); ok && e.index > base && strings.HasPrefix(r.path, v2Prefix+"/") {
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
	var keys []string
	for key, expires := range s {
		if expires.IsZero() || expires.After(now) {
			keys = append(keys, strings.TrimPrefix(key, v2Prefix))
		}
	}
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
	text := "the keys of etcd's version 2 API: " + strings.Join(names, ", ")
	if slices.ContainsFunc(keys, func(key string) bool { return strings.HasSuffix(key, "/*") }) {
		text += " (* stands for keys that POST made, which may have been deleted since)"
	}
	return text
}

// v2Store maps each key that may exist to the latest time at which it may expire. The zero time means never.
type v2Store map[string]time.Time

func (s v2Store) apply(r v2Request) {
	old, exists := s[r.path]
	switch {
	case r.method == "DELETE" && !r.conditional:
		delete(s, r.path)
		if r.recursive {
			maps.DeleteFunc(s, func(key string, _ time.Time) bool { return strings.HasPrefix(key, r.path+"/") })
		}
	case r.method != "PUT" || r.dir || r.updates && !exists:
	case !r.conditional || !exists || r.expires.IsZero() || !old.IsZero() && r.expires.After(old):
		s[r.path] = r.expires
	}
}

// v2Request is a request of the version 2 API in the write-ahead log.
type v2Request struct {
	index          uint64
	method, path   string
	expires        time.Time
	dir, recursive bool
	conditional    bool // the request may have failed
	updates        bool // the request fails unless the key exists
}

// parseV2 decodes etcdserverpb.Request, which etcd 3.7 no longer has. An entry holds it either bare, or as field 2 of
// InternalRaftRequest. Field 2 of a bare request is its method.
func parseV2(e entry) (r v2Request, ok bool) {
	if e.kind != normalEntry {
		return r, false
	}
	isMethod := func(b []byte) bool {
		return slices.Contains([]string{"PUT", "POST", "DELETE", "QGET", "SYNC"}, string(b))
	}
	numbers, texts := wireFields(e.data)
	if !isMethod(texts[2]) {
		numbers, texts = wireFields(texts[2])
	}
	// The field numbers: 2 Method, 3 Path, 5 Dir, 6 PrevValue, 7 PrevIndex, 8 PrevExist, 9 Expiration, 12 Recursive.
	mustExist, asksExist := numbers[8]
	compares := len(texts[6]) > 0 || numbers[7] > 0
	r = v2Request{
		index: e.index, method: string(texts[2]), path: string(texts[3]), dir: numbers[5] != 0, recursive: numbers[12] != 0,
		conditional: compares || asksExist, updates: mustExist != 0 || compares && !asksExist,
	}
	if numbers[9] != 0 {
		r.expires = time.Unix(0, int64(numbers[9]))
	}
	if r.method == "POST" { // etcd chooses the key's name, so one name stands for all such keys of a directory
		r.method, r.path, r.conditional, r.updates = "PUT", r.path+"/*", true, false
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

// v2Node is a key or a directory in a snapshot of the version 2 store.
type v2Node struct {
	Path       string
	ExpireTime time.Time
	Children   map[string]v2Node // nil for a key
}

func (s v2Store) add(n v2Node) {
	if n.Children == nil && strings.HasPrefix(n.Path, v2Prefix+"/") {
		s[n.Path] = n.ExpireTime
	}
	for _, child := range n.Children {
		s.add(child)
	}
}

// readV2Snapshot reads the newest valid snapshot in dir, and returns the index of its last entry. Like etcd, it skips damaged files.
func readV2Snapshot(dir string) (s v2Store, index uint64, err error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, 0, err
	}
	s = v2Store{}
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
		var store struct{ Root v2Node }
		if uint32(sum[1]) == crc32.Checksum(outer[2], castagnoli) && json.Unmarshal(snapshot[1], &store) == nil {
			s.add(store.Root)
			return s, meta[2], nil
		}
	}
	return s, 0, nil
}
