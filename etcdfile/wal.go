package etcdfile

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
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

// ErrBehind means that a member's database lacks changes that its write-ahead log has.
var ErrBehind = errors.New("the write-ahead log has more than the database")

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
