package lineage

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
)

// The binary form of a Lineage has these fields. An ID has 8 bytes, big-endian. All other numbers are unsigned varints.
//
//	version, adopted, restored, tally
//	the number of generations; for each: ID, number, after, until
//	the number of waivers; for each: generation, until
//
// A tally is a revision and a number of settings.
const version = 1

// MaxBytes is more than the binary form can take.
const MaxBytes = 32 << 10

// Encode returns the binary form, or nil for an unknown lineage.
func (l *Lineage) Encode() []byte {
	if l == nil {
		return nil
	}
	data := appendInts(nil, version, flag(l.Adopted), l.Restored, l.Tally.Revision, l.Tally.Settings, int64(len(l.Generations)))
	for _, g := range l.Generations {
		data = appendInts(binary.BigEndian.AppendUint64(data, g.ID), g.Number, g.After, g.Until.Revision, g.Until.Settings)
	}
	data = appendInts(data, int64(len(l.Waived)))
	for _, w := range l.Waived {
		data = appendInts(binary.BigEndian.AppendUint64(data, w.Generation), w.Until.Revision, w.Until.Settings)
	}
	return data
}

func appendInts(data []byte, ints ...int64) []byte {
	for _, i := range ints {
		data = binary.AppendUvarint(data, uint64(i))
	}
	return data
}

func flag(on bool) int64 {
	if on {
		return 1
	}
	return 0
}

// Decode is the inverse of Encode. A malformed lineage is unknown, and so is one of a later version.
func Decode(data []byte) *Lineage {
	d := decoder{rest: data}
	if d.int(math.MaxInt64) != version {
		return nil
	}
	l := &Lineage{Adopted: d.int(1) == 1, Restored: d.int(maxNumber), Tally: d.tally()}
	for range d.int(maxGenerations) {
		g := Generation{ID: d.id(), Number: d.int(maxNumber), After: d.int(maxNumber), Until: d.tally()}
		if g.ID == 0 || g.Number <= l.Current().Number || len(l.Generations) == 0 && g.Number != 1 {
			return nil
		}
		l.Generations = append(l.Generations, g)
	}
	for range d.int(maxWaivers) {
		l.Waived = append(l.Waived, Waiver{d.id(), d.tally()})
	}
	if d.bad || len(d.rest) > 0 || len(l.Generations) == 0 && (l.Adopted || l.Tally != Tally{}) {
		return nil
	}
	return l
}

// Seal returns the form for a snapshot: the snapshot's revision and auth revision as varints, and then the binary form.
func (l *Lineage) Seal(revision int64, authRevision uint64) []byte {
	if l == nil {
		return nil
	}
	return append(appendInts(nil, revision, int64(authRevision)), l.Encode()...)
}

// Unseal is the inverse of Seal. etcd keeps the bytes in all its later snapshots. If it has written since, the lineage is unknown.
func Unseal(data []byte, revision int64, authRevision uint64) *Lineage {
	rest, ok := bytes.CutPrefix(data, appendInts(nil, revision, int64(authRevision)))
	if !ok {
		return nil
	}
	return Decode(rest)
}

// maxNumber leaves room for sums.
const maxNumber = math.MaxInt64 - 1<<32

type decoder struct {
	rest []byte
	bad  bool
}

func (d *decoder) int(most int64) int64 {
	u, n := binary.Uvarint(d.rest)
	if n <= 0 || u > uint64(most) {
		*d = decoder{bad: true}
		return 0
	}
	d.rest = d.rest[n:]
	return int64(u)
}

func (d *decoder) tally() Tally { return Tally{d.int(maxNumber), d.int(maxNumber)} }

func (d *decoder) id() uint64 {
	if len(d.rest) < 8 {
		*d = decoder{bad: true}
		return 0
	}
	id := binary.BigEndian.Uint64(d.rest)
	d.rest = d.rest[8:]
	return id
}

// The text form of a point is part of a file's name: vVERSION-ADOPTED-ROOT-GENERATION-NUMBER-REVISION-SETTINGS-RESTORED.
const pointForm = "v1-%d-%x-%x-%d-%d-%d-%d"

// String returns the text form of a known point.
func (p Point) String() string {
	return fmt.Sprintf(pointForm, flag(p.Adopted), p.Root, p.Generation, p.Number, p.Tally.Revision, p.Tally.Settings, p.Restored)
}

// ParsePoint is the inverse of Point.String. Any other text is an unknown point.
func ParsePoint(text string) Point {
	var adopted int
	p := Point{Known: true}
	_, err := fmt.Sscanf(text, pointForm, &adopted, &p.Root, &p.Generation, &p.Number, &p.Tally.Revision, &p.Tally.Settings, &p.Restored)
	if p.Adopted = adopted == 1; err != nil || p.String() != text || min(p.Number, p.Tally.Revision, p.Tally.Settings, p.Restored) < 0 {
		return Point{}
	}
	return p
}

// Pending is the lineage of a restored log that does not hold it yet. Members that restore separately may find different lineages, but
// must get the same log. The zero value says nothing.
type Pending struct {
	// Batch is the ID of the log's last batch. The lineage holds only while the log ends there.
	Batch   [16]byte
	Lineage *Lineage
}

// Encode returns the content of the file: a CRC-32 of the rest, the batch ID, and the binary form of the lineage.
func (p Pending) Encode() []byte {
	rest := append(p.Batch[:], p.Lineage.Encode()...)
	return append(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(rest)), rest...)
}

// DecodePending is the inverse of Pending.Encode. It returns the zero value for damaged data.
func DecodePending(data []byte) Pending {
	const sum, head = crc32.Size, crc32.Size + 16
	if len(data) < head || binary.BigEndian.Uint32(data) != crc32.ChecksumIEEE(data[sum:]) {
		return Pending{}
	}
	return Pending{[16]byte(data[sum:head]), Decode(data[head:])}
}
