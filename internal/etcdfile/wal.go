package etcdfile

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// WAL summarizes the write-ahead log of an etcd member.
//
// etcd commits its database every 100 ms, and replays newer entries from the log at a restart. After a clean stop, Meta.Index equals
// WAL.Last. After a kill, the database may lack acknowledged writes. The log alone does not show whether the cluster committed the
// log's last entries. Old versions of etcd are an exception to the equality: see File.covers.
type WAL struct {
	Member  uint64 // id of the member that wrote the log
	Cluster uint64
	Last    uint64 // the index of the last entry, or of the last snapshot if that is greater
	Term    uint64 // the highest Raft term that the member has entered
}

// ErrWAL means that a file of a write-ahead log is missing, empty or altered.
var ErrWAL = errors.New("etcdfile: not a complete write-ahead log")

// ReadWAL reads the write-ahead log in dir, and checks every record as etcd does (server/storage/wal). It ignores a last record
// that a crash has truncated. It returns fs.ErrNotExist if there is no log, and ErrWAL if the log is damaged.
func ReadWAL(dir string) (WAL, error) { return readWAL(dir, func(entry) error { return nil }) }

// ErrBehind means that a member's database may lack changes that its write-ahead log has.
var ErrBehind = errors.New("the write-ahead log has, or may have, more than the database")

// CheckWAL reads the write-ahead log in dir, and checks that f has all of its changes. A copy of f could otherwise lack acknowledged
// writes. The errors are ErrBehind and those of ReadWAL.
func (f *File) CheckWAL(dir string) (WAL, error) {
	wal, err := ReadWAL(dir)
	switch applied := f.meta.Index; {
	case err != nil, wal.Last == applied:
		return wal, err
	case wal.Last < applied:
		return wal, fmt.Errorf("%w: the database is at entry %d, but the write-ahead log ends at %d, because they belong to different etcds or the log was cut off",
			ErrWAL, applied, wal.Last)
	}
	if covered, err := f.covers(dir); covered || err != nil {
		return wal, err
	}
	return wal, fmt.Errorf("%w: it ends at entry %d, but the database at %d, because the etcd was killed or had not caught up with the others",
		ErrBehind, wal.Last, f.meta.Index)
}

// entry is an entry of the Raft log. It replaces all earlier entries whose index is at least as high.
type entry struct {
	kind, index uint64
	data        []byte // valid only during the call that receives the entry
}

// Kinds of entries.
const (
	normalEntry     = 0 // holds a request, or nothing
	confChangeEntry = 1 // holds a raftpb.ConfChange
)

// readWAL is ReadWAL, and also calls visit with each entry.
func readWAL(dir string, visit func(entry) error) (WAL, error) {
	names, err := os.ReadDir(dir)
	if err != nil {
		return WAL{}, err
	}
	var files []string
	for _, n := range names {
		// Names begin with a fixed-width hexadecimal number, so ReadDir has sorted them in log order.
		if strings.HasSuffix(n.Name(), ".wal") {
			files = append(files, n.Name())
		}
	}
	if len(files) == 0 {
		return WAL{}, fmt.Errorf("%s: %w", dir, fs.ErrNotExist)
	}
	r := walReader{visit: visit}
	for i, name := range files {
		r.last = i == len(files)-1
		if err := r.read(dir, name, uint64(i)); err != nil {
			return WAL{}, fmt.Errorf("read %s: %w", filepath.Join(dir, name), err)
		}
	}
	r.wal.Last = max(r.entry, r.snapshot)
	return r.wal, nil
}

type walReader struct {
	wal             WAL
	visit           func(entry) error
	first           uint64 // the number of the first file
	last            bool   // the current file is the last one
	named           bool   // a record with the member ID was read from the current file
	crc             uint32 // running checksum of all records' data
	entry, snapshot uint64
}

// Types of records.
const (
	walMetadata = 1 + iota
	walEntry
	walState
	walCRC
	walSnapshot
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (r *walReader) read(dir, name string, n uint64) error {
	var seq, index uint64
	if _, err := fmt.Sscanf(name, "%016x-%016x.wal", &seq, &index); err != nil {
		return fmt.Errorf("%w: the file name is not etcd's", ErrWAL)
	}
	if n == 0 {
		r.first = seq
	}
	if seq != r.first+n {
		return fmt.Errorf("%w: the file before it is missing", ErrWAL)
	}
	f, err := os.Open(filepath.Join(dir, name))
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	r.named = false
	err = r.records(bufio.NewReaderSize(f, 1<<16), info.Size())
	if errors.Is(err, io.ErrUnexpectedEOF) && r.last {
		err = nil // ignore a last record that was only partly written
	}
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: the file is cut off", ErrWAL)
	}
	if err == nil && !r.named {
		return fmt.Errorf("%w: the file does not name its member", ErrWAL)
	}
	return err
}

// records reads a file's records, up to the end of the file or the start of its preallocated space.
func (r *walReader) records(in io.Reader, left int64) error {
	var data []byte
	for {
		var length uint64
		switch err := binary.Read(in, binary.LittleEndian, &length); {
		case errors.Is(err, io.EOF) || err == nil && length == 0:
			return nil
		case err != nil:
			return err
		}
		// The lower 56 bits are the record's length. The upper 8 bits say how much padding follows the record.
		size, padding := int64(length&(1<<56-1)), int64(0)
		if length>>63 == 1 {
			padding = int64(length >> 56 & 7)
		}
		if left -= 8; size > min(left, math.MaxInt)-padding {
			return io.ErrUnexpectedEOF
		}
		left -= size + padding
		if int64(cap(data)) < size+padding {
			data = make([]byte, size+padding)
		}
		data = data[:size+padding]
		if _, err := io.ReadFull(in, data); err != nil {
			return midRecord(err)
		}
		if err := r.record(data[:size]); err != nil {
			return err
		}
	}
}

func midRecord(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// record decodes a walpb.Record. Its protobuf field numbers are 1 (type), 2 (crc) and 3 (data).
func (r *walReader) record(b []byte) error {
	numbers, data, ok := numbersAndBytes(b, 3)
	if !ok {
		return fmt.Errorf("%w: a record is invalid", ErrWAL)
	}
	kind, crc := numbers[1], uint32(numbers[2])
	if kind == walCRC {
		if r.crc != 0 && r.crc != crc {
			return fmt.Errorf("%w: a checksum does not match the records before it", ErrWAL)
		}
		r.crc = crc
		return nil
	}
	if r.crc = crc32.Update(r.crc, castagnoli, data); r.crc != crc {
		return fmt.Errorf("%w: a checksum does not match its record", ErrWAL)
	}
	switch kind {
	case walMetadata: // field numbers of etcdserverpb.Metadata: 1 NodeID, 2 ClusterID
		m, _, ok := numbersAndBytes(data, 3)
		if !ok || m[1] == 0 || r.wal.Member != 0 && (r.wal.Member != m[1] || r.wal.Cluster != m[2]) {
			return fmt.Errorf("%w: it belongs to no member, or to two", ErrWAL)
		}
		r.named, r.wal.Member, r.wal.Cluster = true, m[1], m[2]
	case walEntry: // field numbers of raftpb.Entry: 1 type, 2 term, 3 index, 4 data
		e, request, ok := numbersAndBytes(data, 4)
		if !ok {
			return fmt.Errorf("%w: an entry is invalid", ErrWAL)
		}
		r.entry = e[3] // the index may decrease: an entry can replace an uncommitted one
		return r.visit(entry{kind: e[1], index: e[3], data: request})
	case walState: // field numbers of raftpb.HardState: 1 term, 2 vote, 3 commit
		s, _, ok := numbersAndBytes(data, 4)
		if !ok {
			return fmt.Errorf("%w: a state record is invalid", ErrWAL)
		}
		r.wal.Term = max(r.wal.Term, s[1])
	case walSnapshot: // field numbers of walpb.Snapshot: 1 index, 2 term
		s, _, ok := numbersAndBytes(data, 3)
		if !ok {
			return fmt.Errorf("%w: a snapshot record is invalid", ErrWAL)
		}
		r.snapshot = max(r.snapshot, s[1])
	}
	return nil
}

// numbersAndBytes returns a message's varint fields 1 to 7, indexed by field number, and the content of one bytes field.
func numbersAndBytes(b []byte, bytes protowire.Number) (numbers [8]uint64, value []byte, ok bool) {
	for len(b) > 0 {
		field, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return numbers, nil, false
		}
		b = b[n:]
		switch {
		case kind == protowire.VarintType && field < protowire.Number(len(numbers)):
			numbers[field], n = protowire.ConsumeVarint(b)
		case kind == protowire.BytesType && field == bytes:
			value, n = protowire.ConsumeBytes(b)
		default:
			n = protowire.ConsumeFieldValue(field, kind, b)
		}
		if n < 0 {
			return numbers, nil, false
		}
		b = b[n:]
	}
	return numbers, value, true
}

var errLacks = errors.New("the database may lack a change")

// covers reports whether f provably has every change of the write-ahead log in dir. The log must not end before Meta.Index.
//
// etcd 3.4 stores Meta.Index only together with a change of keys or users, and early versions of 3.5 skip it for some requests. So
// their log can be ahead even after a clean stop. covers examines the entries after Meta.Index, which are called the tail:
//
//   - The keys in f are exactly those at Meta.Index. So a request for keys is harmless if it changes nothing when applied to f.
//   - Leases, alarms, members, compactions and "auth enable" may be newer than Meta.Index. f must agree with the last request for each of them.
//   - Any other request must only read, or belong to the version 2 API: see V2Keys.
func (f *File) covers(dir string) (bool, error) {
	var entries []entry
	wal, err := readWAL(dir, func(e entry) error {
		for len(entries) > 0 && entries[len(entries)-1].index >= e.index {
			entries = entries[:len(entries)-1]
		}
		if e.index > f.meta.Index && f.meta.Version == "" { // from 3.6 on, a tail always means a kill
			e.data = bytes.Clone(e.data)
			entries = append(entries, e)
		}
		return nil
	})
	if err != nil || wal.Last != f.meta.Index+uint64(len(entries)) {
		return false, err
	}
	t := tail{file: f, leases: map[int64]bool{}, alarms: map[alarm]bool{}, auth: f.meta.Auth.Enabled}
	for _, e := range entries {
		if err := t.add(e); errors.Is(err, errLacks) {
			return false, nil
		} else if err != nil {
			return false, err
		}
	}
	return t.agrees(), nil
}

type alarm struct {
	member uint64
	kind   pb.AlarmType
}

// tail collects the effects of the entries after Meta.Index.
type tail struct {
	file *File
	keys liveKeys // empty until a request needs them
	// leases and alarms say whether each lease or alarm exists after the tail's last request for it.
	leases map[int64]bool
	alarms map[alarm]bool
	auth   bool // whether authentication is enabled after the tail
}

// add returns errLacks if the file may lack the entry's change.
func (t *tail) add(e entry) error {
	if e.kind != normalEntry {
		return lacksUnless(t.hasMemberChange(e))
	}
	if _, v2 := parseV2(e); v2 || len(e.data) == 0 {
		return nil
	}
	var r pb.InternalRaftRequest
	if proto.Unmarshal(e.data, &r) != nil {
		return errLacks
	}
	switch m := &t.file.meta; {
	case r.LeaseGrant != nil:
		t.leases[r.LeaseGrant.ID] = true
	case r.Alarm != nil:
		if r.Alarm.Action != pb.AlarmRequest_GET && r.Alarm.Alarm != pb.AlarmType_NONE {
			t.alarms[alarm{r.Alarm.MemberID, r.Alarm.Alarm}] = r.Alarm.Action == pb.AlarmRequest_ACTIVATE
		}
	case r.AuthEnable != nil, r.AuthDisable != nil:
		t.auth = r.AuthEnable != nil
	case r.Compaction != nil:
		return lacksUnless(r.Compaction.Revision <= max(m.Compact, 0) || r.Compaction.Revision > m.Revision)
	case r.LeaseRevoke != nil, r.DeleteRange != nil, r.Txn != nil:
		return t.addForKeys(&r)
	case r.Range != nil, r.LeaseCheckpoint != nil, r.ClusterVersionSet != nil, r.ClusterMemberAttrSet != nil:
	case r.Authenticate != nil, r.AuthStatus != nil, r.AuthUserGet != nil, r.AuthUserList != nil, r.AuthRoleGet != nil, r.AuthRoleList != nil:
	default:
		return errLacks
	}
	return nil
}

// addForKeys is add for a request that may or may not change keys.
func (t *tail) addForKeys(r *pb.InternalRaftRequest) (err error) {
	if t.keys.leased == nil {
		if t.keys, err = t.file.liveKeys(); err != nil {
			return err
		}
	}
	switch {
	case r.LeaseRevoke != nil:
		t.leases[r.LeaseRevoke.ID] = false
		return lacksUnless(!t.keys.leased[r.LeaseRevoke.ID])
	case r.DeleteRange != nil:
		return lacksUnless(len(t.keys.between(r.DeleteRange.Key, r.DeleteRange.RangeEnd)) == 0)
	}
	return lacksUnless(!t.keys.changedBy(r.Txn))
}

func lacksUnless(harmless bool) error {
	if harmless {
		return nil
	}
	return errLacks
}

// hasMemberChange reports whether the file has the change in a raftpb.ConfChange. Its field numbers are 2 (type) and 3 (member).
func (t *tail) hasMemberChange(e entry) bool {
	const removeNode = 1
	change, _ := wireFields(e.data)
	m, id := &t.file.meta, change[3]
	listed := slices.ContainsFunc(m.Members, func(member Member) bool { return member.ID == id })
	return e.kind == confChangeEntry && (slices.Contains(m.Removed, id) || listed && change[2] != removeNode)
}

// agrees reports whether the file has the leases, the alarms and the state of authentication that the tail leaves.
func (t *tail) agrees() bool {
	leases, alarms := map[int64]bool{}, map[alarm]bool{}
	for _, l := range t.file.meta.Leases {
		leases[l.ID] = true
	}
	for _, a := range t.file.meta.Alarms {
		alarms[alarm{a.MemberID, a.Alarm}] = true
	}
	return within(t.leases, leases) && within(t.alarms, alarms) && t.auth == t.file.meta.Auth.Enabled
}

func within[K comparable](part, whole map[K]bool) bool {
	for key, exists := range part {
		if whole[key] != exists {
			return false
		}
	}
	return true
}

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
