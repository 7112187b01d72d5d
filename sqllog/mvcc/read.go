package mvcc

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sort"
	"unsafe"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// Fill describes a value that is still missing from a response: the KeyValue that needs the value, and the value's log position. Fetch
// reads such values after the evaluation.
type Fill struct {
	KV       *mvccpb.KeyValue
	Position int64
	size     int64
}

// maxAnswer is gRPC's limit on the size of a message. The values of a larger response are not read, as they could exhaust memory.
const maxAnswer = math.MaxInt32

// Values fetches values by position, in the order asked for.
type Values func(positions []int64) ([][]byte, error)

// Fetch reads the missing value of each Fill, and stores it in Fill.KV.
func Fetch(fills []Fill, values Values) error {
	if len(fills) == 0 {
		return nil
	}
	positions, size := make([]int64, len(fills)), int64(0)
	for i, f := range fills {
		positions[i] = f.Position
		size += f.size
	}
	if size > maxAnswer {
		return ErrAnswerTooLarge
	}
	got, err := values(positions)
	if err != nil {
		return err
	}
	for i, f := range fills {
		f.KV.Value = got[i]
	}
	return nil
}

// CheckRevision validates and returns the revision of a read. A revision of 0 or below means the current one.
func (ix *Index) CheckRevision(rev int64) (int64, error) {
	switch {
	case rev > ix.Rev:
		return 0, ErrFutureRev
	case rev <= 0:
		rev = ix.Rev
	}
	if rev < ix.Compact {
		return 0, ErrCompacted
	}
	return rev, nil
}

// KeysOnly reports whether a request needs no values, not even for sorting, and so is answered from the index alone. As in etcd 3.7,
// such an answer omits the leases.
func KeysOnly(r *pb.RangeRequest) bool {
	return r.KeysOnly && r.SortTarget != pb.RangeRequest_VALUE
}

// DefaultOrder reports whether a request has no sort order, or sorts by ascending key. That is the order of the index.
func DefaultOrder(r *pb.RangeRequest) bool {
	return r.SortOrder == pb.RangeRequest_NONE ||
		r.SortTarget == pb.RangeRequest_KEY && r.SortOrder == pb.RangeRequest_ASCEND
}

// Filtered reports whether a request filters keys by a minimum or maximum ModRevision or CreateRevision.
func Filtered(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// Selection is the answer to a RangeRequest, without the values.
type Selection struct {
	// Rev is the current revision, for the header.
	Rev   int64
	Count int64
	More  bool
	items []item
	r     *pb.RangeRequest
}

// Select evaluates a RangeRequest without modifying it. It fetches values only if the request sorts by value.
//
// Select copies two quirks of etcd. With sort order NONE, the limit applies before sorting. Revision filters do not change the count.
func (ix *Index) Select(r *pb.RangeRequest, values Values) (*Selection, error) {
	return ix.pick(r, values, true)
}

// pick implements Select. If the last argument is false, pick stops counting keys after the request's limit.
func (ix *Index) pick(r *pb.RangeRequest, values Values, total bool) (*Selection, error) {
	rev, err := ix.CheckRevision(r.Revision)
	if err != nil {
		return nil, err
	}
	sel := &Selection{Rev: ix.Rev, r: r}
	rng := NewRange(r.Key, r.RangeEnd)
	if r.CountOnly {
		sel.Count = ix.Count(rng, rev)
		return sel, nil
	}
	limit := int64(math.MaxInt64)
	if r.Limit > 0 && DefaultOrder(r) && !Filtered(r) {
		limit = r.Limit
	}
	if !Filtered(r) && !rng.single() && rev == ix.Rev {
		sel.items = make([]item, 0, min(ix.Count(rng, rev), limit)+1)
	}
	for k, v := range ix.Scan(rng, rev) {
		sel.Count++
		if passes(r, v) {
			sel.items = append(sel.items, item{k, v})
		}
		if sel.Count > limit { // as in etcd, one key beyond the limit stays in the list and takes part in the sort
			if total {
				sel.Count = ix.Count(rng, rev)
			}
			break
		}
	}
	if err := sortItems(sel.items, r, values); err != nil {
		return nil, err
	}
	if r.Limit > 0 && int64(len(sel.items)) > r.Limit {
		sel.items, sel.More = sel.items[:r.Limit], true
	}
	return sel, nil
}

// Range answers a RangeRequest without the values. To add the values, pass the returned fills to Fetch.
func (ix *Index) Range(r *pb.RangeRequest, values Values) (*pb.RangeResponse, []Fill, error) {
	sel, err := ix.Select(r, values)
	if err != nil {
		return nil, nil, err
	}
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: sel.Rev}, More: sel.More, Count: sel.Count}
	var fills []Fill
	resp.Kvs, fills = keyValues(sel.items, r)
	return resp, fills, nil
}

// Len is the number of keys selected.
func (sel *Selection) Len() int { return len(sel.items) }

// FetchInto copies the values of the selected keys into the slots that layOut returns. It first tries the shortcut "direct", which reports
// whether it has filled all slots.
func (sel *Selection) FetchInto(layOut func(*Selection) [][]byte, direct func(positions []int64, slots [][]byte) bool, values Values) error {
	if !sel.r.KeysOnly && sel.tooLarge() {
		return ErrAnswerTooLarge
	}
	slots := layOut(sel)
	if sel.r.KeysOnly || len(sel.items) == 0 {
		return nil
	}
	positions := positionsOf(sel.items)
	if direct(positions, slots) {
		return nil
	}
	got, err := fetchAt(positions, sel.items, values)
	for i := range got {
		copy(slots[i], got[i])
	}
	return err
}

func (sel *Selection) tooLarge() bool {
	size := int64(0)
	for i := range sel.items {
		size += int64(sel.items[i].v.Size)
	}
	return size > maxAnswer
}

func positionsOf(items []item) []int64 {
	positions := make([]int64, len(items))
	for i := range items {
		positions[i] = items[i].v.Position
	}
	return positions
}

func fetchItems(items []item, values Values) ([][]byte, error) {
	return fetchAt(positionsOf(items), items, values)
}

func fetchAt(positions []int64, items []item, values Values) ([][]byte, error) {
	got, err := values(positions)
	if err != nil {
		return nil, err
	}
	for i := range items {
		if len(got[i]) != int(items[i].v.Size) {
			return nil, fmt.Errorf("%w: the value at position %d has %d bytes instead of %d",
				ErrBadEntry, positions[i], len(got[i]), items[i].v.Size)
		}
	}
	return got, nil
}

// Slots returns an empty list for LayOut. It is nil if the answer has no values.
func (sel *Selection) Slots() [][]byte {
	if sel.r.KeysOnly {
		return nil
	}
	return make([][]byte, len(sel.items))
}

// LayOut appends the selected keys to buf, encoded as fields of a RangeResponse. It starts at index i of the selection, and stops when
// the next key does not fit into buf's capacity. It returns the index of that key, and the number of bytes that the key needs.
//
// LayOut only leaves room for the values. It sets slots[i] to the room for key i, and does not clear that room.
func (sel *Selection) LayOut(buf []byte, i int, slots [][]byte) (out []byte, next, need int) {
	keysOnly, noLease := sel.r.KeysOnly, KeysOnly(sel.r)
	for ; i < len(sel.items); i++ {
		it := &sel.items[i]
		v, size := it.v, int(it.v.Size)
		if noLease && v.Lease != 0 {
			v = &Version{Main: v.Main, Create: v.Create, Count: v.Count}
		}
		if keysOnly {
			size = 0
		}
		n := KeyValueSize(it.key, v, size)
		if need = 1 + protowire.SizeBytes(n); cap(buf)-len(buf) < need {
			return buf, i, need
		}
		buf = appendBeforeValue(binary.AppendUvarint(append(buf, tagKvs), uint64(n)), it.key, v, size)
		if size > 0 {
			buf = buf[:len(buf)+size]
			slots[i] = buf[len(buf)-size:]
		}
		buf = appendField(buf, tagLease, v.Lease)
	}
	return buf, i, 0
}

// Size estimates the encoded size of the selected KeyValues in bytes. The result is capped at limit.
func (sel *Selection) Size(limit int) (size int) {
	for i := range sel.items {
		it := &sel.items[i]
		n := len(it.key) + 48
		if !sel.r.KeysOnly {
			n += int(it.v.Size)
		}
		if n >= limit-size {
			return limit
		}
		size += n
	}
	return size
}

const tagKvs = 2<<3 | 2 // the protobuf tag (field number and wire type) of etcdserverpb.RangeResponse.kvs

func passes(r *pb.RangeRequest, v *Version) bool {
	return (r.MaxModRevision == 0 || v.Main <= r.MaxModRevision) &&
		(r.MinModRevision == 0 || v.Main >= r.MinModRevision) &&
		(r.MaxCreateRevision == 0 || v.Create <= r.MaxCreateRevision) &&
		(r.MinCreateRevision == 0 || v.Create >= r.MinCreateRevision)
}

type item struct {
	key string
	v   *Version
}

// keyValues makes the KeyValues of a response, in two allocations. It also returns a Fill for each KeyValue that needs a value.
func keyValues(items []item, r *pb.RangeRequest) ([]*mvccpb.KeyValue, []Fill) {
	slab := make([]mvccpb.KeyValue, len(items))
	kvs := make([]*mvccpb.KeyValue, len(items))
	var fills []Fill
	if !r.KeysOnly {
		fills = make([]Fill, 0, len(items))
	}
	for i, it := range items {
		kv := &slab[i]
		kvs[i] = kv
		fillKeyValue(kv, it.key, it.v)
		switch {
		case KeysOnly(r):
			kv.Lease = 0
		case r.KeysOnly || it.v.Size == 0:
		default:
			fills = append(fills, Fill{kv, it.v.Position, int64(it.v.Size)})
		}
	}
	return kvs, fills
}

func fillKeyValue(kv *mvccpb.KeyValue, key string, v *Version) {
	kv.Key = bytesOf(key)
	kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease = v.Create, v.Main, v.Count, v.Lease
}

// bytesOf returns the bytes of s without copying. They must not be modified.
func bytesOf(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) }

// stringOf returns b as a string without copying. The bytes must never change again.
func stringOf(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

type byTarget struct {
	items  []item
	values [][]byte // parallel to items, when sorting by value
	target pb.RangeRequest_SortTarget
}

func (s *byTarget) Len() int { return len(s.items) }

func (s *byTarget) Swap(i, j int) {
	s.items[i], s.items[j] = s.items[j], s.items[i]
	if s.values != nil {
		s.values[i], s.values[j] = s.values[j], s.values[i]
	}
}

func (s *byTarget) Less(i, j int) bool {
	a, b := &s.items[i], &s.items[j]
	switch s.target {
	case pb.RangeRequest_VERSION:
		return a.v.Count < b.v.Count
	case pb.RangeRequest_CREATE:
		return a.v.Create < b.v.Create
	case pb.RangeRequest_MOD:
		return a.v.Main < b.v.Main
	case pb.RangeRequest_VALUE:
		return bytes.Compare(s.values[i], s.values[j]) < 0
	}
	return a.key < b.key
}

// sortItems uses the unstable sort.Sort, as etcd does, so that equal items come in etcd's order.
func sortItems(items []item, r *pb.RangeRequest, values Values) error {
	if r.SortTarget == pb.RangeRequest_KEY && r.SortOrder != pb.RangeRequest_DESCEND {
		return nil
	}
	by := &byTarget{items: items, target: r.SortTarget}
	if r.SortTarget == pb.RangeRequest_VALUE {
		got, err := fetchItems(items, values)
		if err != nil {
			return err
		}
		by.values = slices.Clone(got)
	}
	var sorter sort.Interface = by
	if r.SortOrder == pb.RangeRequest_DESCEND {
		sorter = sort.Reverse(sorter)
	}
	sort.Sort(sorter)
	return nil
}

// firstChunk is the number of keys in the first chunk of a stream, as in etcd.
const firstChunk = 10

// Chunks answers a RangeRequest in chunks of about chunkBytes, like etcd's RangeStream. The last chunk has Header, Count and More.
//
// Each chunk must end at the same key as in etcd, because the chunks can affect the order of the keys. If a request has a sort target
// but no sort order, each chunk is sorted separately.
func (ix *Index) Chunks(r *pb.RangeRequest, chunkBytes int, values Values, send func(*pb.RangeResponse, []Fill) error) error {
	rev, err := ix.CheckRevision(r.Revision)
	if err != nil {
		return err
	}
	last := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: ix.Rev}}
	if r.CountOnly {
		last.Count = ix.Count(NewRange(r.Key, r.RangeEnd), rev)
		return send(last, nil)
	}
	left := r.Limit
	if left == 0 {
		left = math.MaxInt64
	}
	part := &pb.RangeRequest{
		Key: r.Key, RangeEnd: r.RangeEnd, Revision: rev, KeysOnly: r.KeysOnly,
		SortOrder: r.SortOrder, SortTarget: r.SortTarget, Limit: min(firstChunk, left),
	}
	for {
		sel, err := ix.pick(part, values, false)
		if err != nil {
			return err
		}
		last.Count += int64(sel.Len())
		left -= int64(sel.Len())
		resp := new(pb.RangeResponse)
		if !sel.More || left == 0 {
			resp = last
			if resp.More = sel.More; resp.More {
				rest := Range{Start: sel.items[sel.Len()-1].key + "\x00", End: NewRange(r.Key, r.RangeEnd).End}
				resp.Count += ix.Count(rest, rev)
			}
		}
		var fills []Fill
		resp.Kvs, fills = keyValues(sel.items, part)
		if err := send(resp, fills); err != nil || resp == last {
			return err
		}
		part.Key = []byte(sel.items[sel.Len()-1].key + "\x00")
		part.Limit = min(nextChunk(part.Limit, sel.Size(math.MaxInt), chunkBytes), left)
	}
}

// nextChunk returns the number of keys for the next chunk. It takes the previous chunk's key count and size, and the desired size.
func nextChunk(keys int64, size, want int) int64 {
	switch {
	case size < want/2:
		return keys * 2
	case size-want > want:
		return max(keys/2, 1)
	}
	return keys
}

// Field tags of mvccpb.KeyValue, wire types included.
const (
	tagKey    = 1<<3 | 2
	tagCreate = 2<<3 | 0
	tagMod    = 3<<3 | 0
	tagCount  = 4<<3 | 0
	tagValue  = 5<<3 | 2
	tagLease  = 6<<3 | 0
)

// AppendKeyValue appends a KeyValue in protobuf encoding. Fields are in numeric order, and zero fields are omitted.
func AppendKeyValue(buf []byte, key string, v *Version, value []byte) []byte {
	return appendField(append(appendBeforeValue(buf, key, v, len(value)), value...), tagLease, v.Lease)
}

// appendBeforeValue appends the part of a KeyValue that comes before the bytes of a value of the given size.
func appendBeforeValue(buf []byte, key string, v *Version, size int) []byte {
	if key != "" {
		buf = append(buf, tagKey)
		buf = binary.AppendUvarint(buf, uint64(len(key)))
		buf = append(buf, key...)
	}
	buf = appendField(buf, tagCreate, v.Create)
	buf = appendField(buf, tagMod, v.Main)
	buf = appendField(buf, tagCount, v.Count)
	if size > 0 {
		buf = binary.AppendUvarint(append(buf, tagValue), uint64(size))
	}
	return buf
}

func appendField(buf []byte, tag byte, v int64) []byte {
	if v == 0 {
		return buf
	}
	return binary.AppendUvarint(append(buf, tag), uint64(v))
}

// KeyValueSize is the number of bytes that AppendKeyValue appends for a value of this size.
func KeyValueSize(key string, v *Version, size int) int { return keyValueSize(len(key), v, size) }

func keyValueSize(keyLen int, v *Version, size int) int {
	n := field(v.Create) + field(v.Main) + field(v.Count) + field(v.Lease)
	if keyLen > 0 {
		n += 1 + protowire.SizeBytes(keyLen)
	}
	if size > 0 {
		n += 1 + protowire.SizeBytes(size)
	}
	return n
}

func field(v int64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(uint64(v))
}
