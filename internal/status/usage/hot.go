package usage

import (
	"cmp"
	"hash/maphash"
	"maps"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// sketchKeys is the capacity of a sketch.
const sketchKeys = 128

var keySeed = maphash.MakeSeed()

// sketch finds the hottest keys of one period (Misra and Gries, "Finding repeated elements", 1982). When a new key finds no room,
// a round takes one credit from every key, and drops those that have none left.
//
// A round uses up sketchKeys+1 changes. So after n changes there were at most n/(sketchKeys+1) rounds. A key misses at most one
// change for each round before it got its place.
type sketch struct {
	keys   []hotKey
	places map[uint64]int // by hash, because keys may be long
	rounds int64
}

type hotKey struct {
	hash uint64
	key  string
	cut  bool
	// missed is the number of rounds before the key got its place. Its credit is writes + missed - sketch.rounds.
	writes, missed, bytes int64
	first, last, revision int64
	managers              *tally
}

// count counts a change. It returns the key's counters, or nil if there was no room. They are valid until the next call.
func (s *sketch) count(e *mvcc.Event, now int64) *hotKey {
	hash := maphash.String(keySeed, e.Key)
	i, ok := s.places[hash]
	if !ok {
		if i = len(s.keys); i == sketchKeys {
			s.round()
			return nil
		}
		if s.places == nil {
			s.places = map[uint64]int{}
		}
		s.places[hash] = i
		s.keys = append(s.keys, hotKey{hash: hash, key: detach(clip(e.Key), e.Key), cut: len(e.Key) > maxName, missed: s.rounds, first: now})
	}
	k := &s.keys[i]
	k.writes, k.bytes, k.last, k.revision = k.writes+1, k.bytes+int64(len(e.Key))+int64(e.Size), now, e.Main
	return k
}

func (s *sketch) round() {
	s.rounds++
	s.keys = slices.DeleteFunc(s.keys, func(k hotKey) bool { return k.writes+k.missed <= s.rounds })
	clear(s.places)
	for i := range s.keys {
		s.places[s.keys[i].hash] = i
	}
}

// copy returns a sketch that can be read, and shares nothing with s that changes.
func (s sketch) copy() sketch {
	c := sketch{keys: slices.Clone(s.keys), rounds: s.rounds}
	for i := range c.keys {
		if k := &c.keys[i]; k.managers != nil {
			managers := *k.managers
			k.managers = &managers
		}
	}
	return c
}

// mergeSketches adds up the sketches of consecutive periods. It returns the hottest key first, and the number of rounds.
func mergeSketches(sketches []sketch) (keys []*hotKey, rounds int64) {
	sums := map[uint64]*hotKey{}
	for _, s := range sketches {
		rounds += s.rounds
		for _, k := range s.keys {
			sum := sums[k.hash]
			if sum == nil {
				sum = &hotKey{key: k.key, cut: k.cut, first: k.first, managers: new(tally)}
				sums[k.hash] = sum
			}
			sum.writes, sum.bytes, sum.last, sum.revision = sum.writes+k.writes, sum.bytes+k.bytes, k.last, k.revision
			sum.missed -= s.rounds - k.missed // the rounds that the key was present for
			sum.managers.merge(k.managers)
		}
	}
	for _, sum := range sums {
		sum.missed += rounds
	}
	return slices.SortedFunc(maps.Values(sums), func(a, b *hotKey) int {
		return cmp.Or(cmp.Compare(b.writes, a.writes), cmp.Compare(a.key, b.key))
	}), rounds
}

func reportHotKeys(resp *usagepb.ActivityResponse, q *activityQuery, sketches []sketch) {
	keys, rounds := mergeSketches(sketches)
	if !q.viewer.restricted {
		resp.HotKeyError = rounds
	}
	for _, k := range keys {
		if q.full(len(resp.HotKeys)) {
			break
		}
		if !strings.HasPrefix(k.key, string(q.Prefix)) || !q.viewer.reads(k.key) || k.cut && !q.viewer.readsAll(k.key) {
			continue
		}
		m := &usagepb.HotKey{
			Key: q.viewer.describeKey(k.key), Writes: k.writes, Bytes: k.bytes,
			FirstUnixMs: k.first, LastUnixMs: k.last, ModRevision: k.revision, Managers: k.managers.message(),
		}
		if m.Key.Cut = k.cut; !q.viewer.restricted {
			m.Error = k.missed
		}
		resp.HotKeys = append(resp.HotKeys, m)
	}
}
