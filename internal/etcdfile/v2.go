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
	"sort"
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

// v2Store replays etcd's version 2 store. Its exported fields are those of etcd's snapshot.
//
// The log has failed requests too, so the replay must evaluate every condition as etcd does. It must also count every change, even of
// members and users, because conditions compare that count, and POST names its keys by it.
type v2Store struct {
	Root         *v2Node
	CurrentIndex uint64 // the number of changes

	deadlines []v2Deadline // in order of time; a node may have been removed or got another time since
}

// v2Node is a key or a directory.
type v2Node struct {
	Path, Value   string
	ModifiedIndex uint64
	ExpireTime    time.Time          // zero means never
	Children      map[string]*v2Node // nil for a key
}

type v2Deadline struct {
	at   time.Time
	node *v2Node
}

// The paths at which etcd describes its cluster.
const (
	v2Version = "/0/version"
	v2Members = "/0/members"
	v2Removed = "/0/removed_members"
)

func newV2Dir(name string) *v2Node { return &v2Node{Path: name, Children: map[string]*v2Node{}} }

func newV2Store() *v2Store {
	return &v2Store{Root: &v2Node{Path: "/", Children: map[string]*v2Node{"0": newV2Dir("/0"), "1": newV2Dir(v2Prefix)}}}
}

// isTree reports whether n and all nodes below it exist. In a damaged snapshot, a node may be null.
func (n *v2Node) isTree() bool {
	if n == nil {
		return false
	}
	for _, child := range n.Children {
		if !child.isTree() {
			return false
		}
	}
	return true
}

// keys appends the keys at and below n, without v2Prefix.
func (n *v2Node) keys(all []string) []string {
	if n == nil {
		return all
	}
	if n.Children == nil {
		return append(all, strings.TrimPrefix(n.Path, v2Prefix))
	}
	for _, child := range n.Children {
		all = child.keys(all)
	}
	return all
}

// get returns the node with the given path, or nil.
func (s *v2Store) get(name string) *v2Node {
	n := s.Root
	for part := range strings.FieldsFuncSeq(name, func(r rune) bool { return r == '/' }) {
		if n = n.Children[part]; n == nil {
			break
		}
	}
	return n
}

func (s *v2Store) apply(r v2Request) {
	switch r.method {
	case "SYNC":
		s.expire(r.now)
	case "POST":
		r.path = path.Join(r.path, fmt.Sprintf("%020d", s.CurrentIndex+1))
		if s.get(r.path) == nil {
			s.create(r)
		}
	case "PUT":
		s.put(r)
	case "DELETE":
		s.delete(r)
	case addMember, removeMember, updateMember:
		s.changeMember(r)
	}
}

func (r v2Request) compares() bool { return r.prevValue != "" || r.prevIndex != 0 }

// matches reports whether n is a key with the request's previous value and index.
func (r v2Request) matches(n *v2Node) bool {
	return n != nil && n.Children == nil && (r.prevValue == "" || r.prevValue == n.Value) && (r.prevIndex == 0 || r.prevIndex == n.ModifiedIndex)
}

func (s *v2Store) put(r v2Request) {
	n := s.get(r.path)
	if r.refresh && n != nil {
		r.value = n.Value
	}
	switch {
	case r.path == v2Prefix: // read-only
	case r.mustNotExist:
		if n == nil {
			s.create(r)
		}
	case r.compares(), r.mustExist:
		if r.matches(n) || n != nil && !r.compares() && r.value == "" && s.updatesDirectories() {
			s.write(n, r)
		}
	case strings.HasPrefix(r.path, v2Members+"/") && s.get(path.Dir(r.path)) == nil: // a removed member publishes its attributes
	case n == nil && !r.refresh, n != nil && n.Children == nil:
		s.create(r)
	}
}

// updatesDirectories reports whether a request can change a directory's time to live. From etcd 3.5 on, such a request fails.
func (s *v2Store) updatesDirectories() bool {
	version := s.get(v2Version)
	return version == nil || version.Value < "3.5"
}

// create makes the request's node and its parents. It does nothing if a parent is a key.
func (s *v2Store) create(r v2Request) {
	parent := s.Root
	for part := range strings.FieldsFuncSeq(path.Dir(r.path), func(r rune) bool { return r == '/' }) {
		if parent.Children[part] == nil {
			parent.Children[part] = newV2Dir(path.Join(parent.Path, part))
		}
		if parent = parent.Children[part]; parent.Children == nil {
			return
		}
	}
	n := &v2Node{Path: r.path}
	if r.dir {
		n = newV2Dir(r.path)
	}
	parent.Children[path.Base(r.path)] = n
	s.write(n, r)
}

func (s *v2Store) write(n *v2Node, r v2Request) {
	s.CurrentIndex++
	n.Value, n.ModifiedIndex, n.ExpireTime = r.value, s.CurrentIndex, r.expires
	s.schedule(n)
}

func (s *v2Store) delete(r v2Request) {
	switch n := s.get(r.path); {
	case n == nil, r.path == v2Prefix:
	case r.matches(n), !r.compares() && (r.recursive || r.dir && len(n.Children) == 0):
		s.remove(n)
	}
}

func (s *v2Store) remove(n *v2Node) {
	if parent := s.get(path.Dir(n.Path)); parent != nil {
		s.CurrentIndex++
		delete(parent.Children, path.Base(n.Path))
	}
}

// schedule records when n expires.
func (s *v2Store) schedule(n *v2Node) {
	if !n.ExpireTime.IsZero() {
		i := sort.Search(len(s.deadlines), func(i int) bool { return s.deadlines[i].at.After(n.ExpireTime) })
		s.deadlines = slices.Insert(s.deadlines, i, v2Deadline{n.ExpireTime, n})
	}
}

func (s *v2Store) scheduleAll(n *v2Node) {
	s.schedule(n)
	for _, child := range n.Children {
		s.scheduleAll(child)
	}
}

// expire removes the nodes whose time has come. A directory takes its keys with it.
func (s *v2Store) expire(now time.Time) {
	for ; len(s.deadlines) > 0 && !s.deadlines[0].at.After(now); s.deadlines = s.deadlines[1:] {
		if d := s.deadlines[0]; d.node.ExpireTime.Equal(d.at) && s.get(d.node.Path) == d.node {
			s.remove(d.node)
		}
	}
}

// v2Member is a member in a raftpb.ConfChange, and in the store.
type v2Member struct {
	PeerURLs             []string
	IsLearner, IsPromote bool
}

// members returns the members by their IDs.
func (s *v2Store) members() map[string]v2Member {
	all := map[string]v2Member{}
	if dir := s.get(v2Members); dir != nil {
		for id, member := range dir.Children {
			if attributes := member.Children["raftAttributes"]; attributes != nil {
				var m v2Member
				_ = json.Unmarshal([]byte(attributes.Value), &m) // etcd has read the same text
				all[id] = m
			}
		}
	}
	return all
}

// changeMember applies a change of members, unless etcd has rejected it.
func (s *v2Store) changeMember(r v2Request) {
	var m v2Member
	_ = json.Unmarshal([]byte(r.value), &m) // a removal has no text
	id, members := r.path, s.members()
	old, exists := members[id]
	conflict := false
	for otherID, other := range members {
		sameURL := slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(other.PeerURLs, url) })
		secondLearner := r.method == addMember && m.IsLearner && other.IsLearner
		conflict = conflict || otherID != id && (sameURL || secondLearner)
	}
	save := func(m v2Member) {
		text, _ := json.Marshal(m)
		s.create(v2Request{path: path.Join(v2Members, id, "raftAttributes"), value: string(text)})
	}
	switch {
	case s.get(path.Join(v2Removed, id)) != nil:
	case r.method == removeMember:
		if exists {
			s.remove(s.get(path.Join(v2Members, id)))
			s.create(v2Request{path: path.Join(v2Removed, id)})
		}
	case m.IsPromote:
		if old.IsLearner {
			save(v2Member{PeerURLs: old.PeerURLs})
		}
	case !conflict && exists == (r.method == updateMember):
		save(m)
	}
}
