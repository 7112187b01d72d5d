package crash

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	diskSector = 512
	diskBlock  = 4096
)

// The roles of the files in a data directory.
const (
	roleDatabase = "database"
	roleJournal  = "journal"
	roleNewest   = "newest-segment"
	roleOlder    = "older-segment"
	roleOther    = "other"
)

var fileRoles = []string{roleDatabase, roleJournal, roleNewest, roleOlder, roleOther}

// withRole returns the names of the files that have a role.
func (im image) withRole(role string) []string {
	segments := im.segments()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(im)), func(name string) bool {
		switch i := slices.Index(segments, name); {
		case name == databaseFile:
			return role != roleDatabase
		case name == journalFile:
			return role != roleJournal
		case i == len(segments)-1:
			return role != roleNewest
		case i >= 0:
			return role != roleOlder
		}
		return role != roleOther
	})
}

// harms are the kinds of damage. cases is the number of cases for each of fileRoles.
var harms = []struct {
	name  string
	cases [5]int
	do    func(*harm)
}{
	{"bit-anywhere", [5]int{1, 1, 1, 0, 1}, func(h *harm) { h.flip(h.rng.IntN(len(h.content))) }},
	{"bit-in-use", [5]int{4, 4, 1, 1, 0}, func(h *harm) { h.flip(h.used()) }},
	{"bit-in-header", [5]int{2, 3, 1, 1, 0}, func(h *harm) { h.flip(h.rng.IntN(h.headerBytes())) }},
	{"bit-in-structure", [5]int{7, 5, 1, 0, 0}, func(h *harm) { h.flip(h.structure()) }},
	{"bit-in-key", [5]int{3, 2, 0, 0, 0}, (*harm).flipNearKey},
	{"bit-in-value", [5]int{3, 2, 0, 0, 0}, (*harm).flipInValue},
	{"bit-at-end", [5]int{1, 1, 2, 0, 0}, func(h *harm) { h.flip(h.nearEnd()) }},
	{"zeroed-sector", [5]int{2, 2, 1, 0, 0}, func(h *harm) { h.zero(h.used(), diskSector) }},
	{"zeroed-block", [5]int{2, 2, 1, 1, 0}, func(h *harm) { h.zero(h.used(), diskBlock) }},
	{"zeroed-start", [5]int{1, 1, 0, 0, 0}, func(h *harm) { h.zero(0, h.unit()) }},
	{"zeroed-end", [5]int{1, 1, 2, 0, 0}, func(h *harm) { h.zero(h.nearEnd(), h.unit()) }},
	{"other-block", [5]int{3, 2, 1, 0, 0}, (*harm).misplace},
	{"older-content", [5]int{4, 0, 3, 0, 0}, (*harm).revert},
	{"cut", [5]int{2, 3, 2, 1, 0}, (*harm).cut},
	{"emptied", [5]int{1, 1, 1, 0, 0}, func(h *harm) { h.content, h.what = []byte{}, "emptied" }},
	{"missing", [5]int{1, 1, 1, 1, 1}, func(h *harm) { h.content, h.what = nil, "removed" }},
	{"foreign", [5]int{1, 1, 0, 0, 0}, (*harm).replace},
}

// harm is the damage of one file. It knows the formats only in order to aim.
type harm struct {
	*specimen
	rng        *rand.Rand
	role, file string
	content    []byte // nil if the file is missing
	what       string
	// value is set if the damage is known to change only this version's value, in the database.
	value *mvccpb.KeyValue
	// traceless is set if the damage cannot be noticed. See revertFrames.
	traceless bool
}

// damaged returns the data directory with the damage.
func (h *harm) damaged() image {
	im := maps.Clone(h.image)
	if im[h.file] = h.content; h.content == nil {
		delete(im, h.file)
	}
	return im
}

func (h *harm) isSegment() bool { return h.role == roleNewest || h.role == roleOlder }

func (h *harm) unit() int { return []int{diskSector, diskBlock}[h.rng.IntN(2)] }

// frames returns the offset of each frame of a segment, and then the end of the last one.
func (h *harm) frames() []int {
	const first, header = 48, 24
	b, offsets := h.image[h.file], []int{first}
	for at := first; at+header <= len(b) && bytes.Equal(b[at:at+4], b[first:first+4]); {
		at += header + (int(binary.LittleEndian.Uint32(b[at+8:]))+7)&^7
		offsets = append(offsets, at)
	}
	return offsets
}

// end returns where the file's data end.
func (h *harm) end() int {
	if h.isSegment() {
		return slices.Max(h.frames())
	}
	return len(h.content)
}

// used returns the offset of a byte that is not zero. In a segment each frame is equally likely.
func (h *harm) used() int {
	bounds := []int{0, len(h.content)}
	if h.isSegment() {
		bounds = h.frames()
	}
	for {
		i := h.rng.IntN(len(bounds) - 1)
		if at := bounds[i] + h.rng.IntN(bounds[i+1]-bounds[i]); h.content[at] != 0 {
			return at
		}
	}
}

// nearEnd returns an offset in the last frame, or in the stop note or trailer at the end of the file.
func (h *harm) nearEnd() int {
	if !h.isSegment() || !h.killed && h.rng.IntN(2) == 0 {
		return len(h.content) - 1 - h.rng.IntN(32)
	}
	frames := h.frames()
	last := frames[len(frames)-2]
	return last + h.rng.IntN(min(h.end()-last, 32<<h.rng.IntN(10)))
}

func (h *harm) headerBytes() int {
	return map[string]int{roleDatabase: 108, roleJournal: 28, roleNewest: 48, roleOlder: 48}[h.role]
}

func pageBytes(database []byte) int { return int(binary.BigEndian.Uint16(database[16:])) }

// structure returns the offset of a byte that describes other bytes.
func (h *harm) structure() int {
	page := pageBytes(h.image[databaseFile])
	switch h.role {
	case roleDatabase:
		return h.inPage(page, len(h.content)/page, func(i int) int { return i * page })
	case roleJournal:
		records := journalRecords(h.content, page)
		switch h.rng.IntN(3) {
		case 0:
			return h.rng.IntN(diskBlock/diskSector)*diskSector + h.rng.IntN(28)
		case 1:
			return records[h.rng.IntN(len(records))] - 4 + h.rng.IntN(8)
		}
		return h.inPage(page, len(records), func(i int) int { return records[i] + 4 })
	}
	frames := h.frames()
	return frames[h.rng.IntN(len(frames)-1)] + h.rng.IntN(32)
}

// inPage chooses one of SQLite's pages, and returns an offset in its header, a cell pointer or the start of a cell. Each type of page is
// equally likely. A page outside of the trees begins with a link, a list of free pages or a pointer map.
func (h *harm) inPage(size, pages int, offset func(int) int) int {
	byType := map[byte][]int{}
	for i := range pages {
		kind := h.content[offset(i)]
		byType[kind] = append(byType[kind], offset(i))
	}
	kinds := slices.Sorted(maps.Keys(byType))
	kind := kinds[h.rng.IntN(len(kinds))]
	at := byType[kind][h.rng.IntN(len(byType[kind]))]
	header, inTree := map[byte]int{5: 12, 13: 8}[kind]
	cells := int(binary.BigEndian.Uint16(h.content[at+3:]))
	switch {
	case kind == 'S': // the first page, with the schema at its end
		return at + size - 1 - h.rng.IntN(400)
	case !inTree || cells == 0 || header+2*cells > size:
		return at + h.rng.IntN(4<<h.rng.IntN(4))
	}
	pointer := at + header + 2*h.rng.IntN(cells)
	cell := at + min(int(binary.BigEndian.Uint16(h.content[pointer:]))+h.rng.IntN(12), size-1)
	return []int{at + h.rng.IntN(header), pointer + h.rng.IntN(2), cell, cell}[h.rng.IntN(4)]
}

func (h *harm) flip(at int) {
	bit := h.rng.IntN(8)
	h.content[at] ^= 1 << bit
	h.what = fmt.Sprintf("bit %d of byte %d flipped", bit, at)
}

// findValue returns a version and the offset of a part of its value. The version is nil if the file has no value.
func (h *harm) findValue(part func(value []byte) int) (*mvccpb.KeyValue, int) {
	events := h.truths[len(h.truths)-1].events
	for _, i := range h.rng.Perm(len(events)) {
		if kv := events[i].Kv; len(kv.Value) >= 16 && string(kv.Key) != "filler" { // the versions of filler share a value
			from := part(kv.Value)
			if at := bytes.Index(h.content, kv.Value[from:from+16]); at >= 0 {
				return kv, at
			}
		}
	}
	return nil, h.used()
}

func (h *harm) flipInValue() {
	kv, at := h.findValue(func(value []byte) int { return h.rng.IntN(len(value) - 15) })
	// A byte beside the part can match by chance, as where a page ends. So the middle is flipped.
	if h.flip(min(at+8, len(h.content)-1)); h.role == roleDatabase {
		h.value = kv
	}
}

// flipNearKey hits the bytes before a value: the key, the revisions, the lease or the checksums.
func (h *harm) flipNearKey() {
	_, at := h.findValue(func([]byte) int { return 0 })
	h.flip(max(0, at-1-h.rng.IntN(32)))
}

// around returns the sector or block that has an offset.
func around(b []byte, at, size int) []byte {
	at -= at % size
	return b[min(at, len(b)):min(at+size, len(b))]
}

func (h *harm) zero(at, size int) {
	clear(around(h.content, at, size))
	h.what = fmt.Sprintf("%d bytes zeroed at %d", size, at-at%size)
}

// misplace copies a block over another one, as a write to a wrong address does.
func (h *harm) misplace() {
	from, to := h.used(), h.used()
	if !h.isSegment() && h.rng.IntN(2) == 0 {
		from, to = h.structure(), h.structure()
	}
	copy(around(h.content, to, diskBlock), around(h.content, from, diskBlock))
	h.what = fmt.Sprintf("block %d copied over block %d", from/diskBlock, to/diskBlock)
}

// revert gives a sector or a block an earlier content, as a lost write does.
func (h *harm) revert() {
	size := h.unit()
	if h.isSegment() {
		h.revertFrames(size)
		return
	}
	old := h.databases[h.rng.IntN(len(h.databases))]
	var changed []int
	for at := 0; at < min(len(old), len(h.content)); at += size {
		if !bytes.Equal(around(old, at, size), around(h.content, at, size)) {
			changed = append(changed, at)
		}
	}
	if len(changed) == 0 || h.rng.IntN(8) == 0 {
		h.content, h.what = old, "replaced with its older content"
		return
	}
	at := changed[h.rng.IntN(len(changed))]
	copy(around(h.content, at, size), around(old, at, size))
	h.what = fmt.Sprintf("%d bytes at %d have their older content", size, at)
}

// revertFrames gives a sector or a block the content that it had before one of the last frames was written: zeros from that frame on.
//
// That is traceless after a kill, if nothing of the lost frames can be recognized. The files are then exactly those of a server that was
// killed before it got these writes, so no program can tell. In a new file any byte that is not zero is a trace. In a reused file that
// holds only in the same block. In later blocks only the start of a frame is a trace: the rest of a frame looks like the file's old content.
func (h *harm) revertFrames(size int) {
	frames := h.frames()
	starts := frames[:len(frames)-1]
	at := starts[max(0, len(starts)-1-h.rng.IntN(1<<h.rng.IntN(5)))]
	lost := around(h.content, at, size)[at%size:]
	clear(lost)
	h.what = fmt.Sprintf("%d bytes at %d have their content from before the frame at %d", size, at-at%size, at)
	h.traceless = h.killed && (usedBytes(h.content) <= at || h.reused && slices.Max(starts) < at+len(lost) && usedBytes(around(h.content, at, diskBlock)) <= at%diskBlock)
}

func (h *harm) cut() {
	at := []int{h.used(), h.nearEnd(), h.structure()}[h.rng.IntN(3)]
	at -= at % []int{1, diskSector, diskBlock}[h.rng.IntN(3)]
	if frames := h.isSegment() && h.rng.IntN(3) == 0; frames {
		offsets := h.frames()
		at = offsets[h.rng.IntN(len(offsets))]
	}
	h.content, h.what = h.content[:at], fmt.Sprintf("cut from %d to %d bytes", len(h.content), at)
}

// replace puts a file of another program in the file's place. It has whole sectors.
func (h *harm) replace() {
	h.content = make([]byte, (len(h.content)/diskBlock+1)*diskBlock)
	for i := range h.content {
		h.content[i] = byte(h.rng.Uint32())
	}
	h.what = "replaced with random bytes"
}
