package archive

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The sample's span reaches from revision 5 to sampleLast. The base "new" is at revision 10.
const sampleLast = 14

var firstTimeline = TimelineID{1, 0xa}

func newAgeKey(t *testing.T) *age.HybridIdentity {
	key, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func TestVerifyProvesOnlyWithTheKey(t *testing.T) {
	key := newAgeKey(t)
	s := newSample(t, 1, firstTimeline, key.Recipient())
	for what, c := range map[string]struct {
		options   VerifyOptions
		stretches string
		compared  int
		locked    error
	}{
		"the key":        {VerifyOptions{Identities: []age.Identity{newAgeKey(t), key}}, "5-14", 1, nil},
		"no key":         {VerifyOptions{}, "5-14?", 0, ErrNoIdentity},
		"a wrong key":    {VerifyOptions{Identities: []age.Identity{newAgeKey(t)}}, "5-14?", 0, ErrWrongKey},
		"checksums only": {VerifyOptions{ChecksumsOnly: true}, "5-14?", 0, nil},
	} {
		var done, total int64
		c.options.Progress = func(d, t int64) { done, total = d, t }
		v := verdictOf(t, s.place, c.options)
		if stretchesOf(v) != c.stretches || v.Compared != c.compared || !errors.Is(v.Locked, c.locked) || len(v.Faults)+v.Unused > 0 {
			t.Errorf("%s: got %+v", what, v)
		}
		if done != v.Timeline.Bytes || total != done {
			t.Errorf("%s: read %d of %d bytes, want %d", what, done, total, v.Timeline.Bytes)
		}
		if _, err := storeIn(t, s.place).Open(t.Context(), OpenOptions{Identities: c.options.Identities}); c.locked != nil && !errors.Is(err, c.locked) {
			t.Errorf("%s: Open returned %v, want %v", what, err, c.locked)
		}
	}
}

func TestVerifyAfterAChangeOfTheKey(t *testing.T) {
	old, current := newAgeKey(t), newAgeKey(t)
	s := newSample(t, 1, firstTimeline, old.Recipient())
	s.packer = NewPacker([]age.Recipient{current.Recipient()})
	s.log("rekeyed", s.piece(s.change("h")))
	s.base("third", nil)
	s.log("last", s.piece(s.change("i")))
	for want, keys := range map[string][]age.Identity{"5-14 14-16?": {old}, "5-15? 15-16": {current}, "5-16": {old, current}} {
		if v := verdictOf(t, s.place, VerifyOptions{Identities: keys}); stretchesOf(v) != want || (v.Locked == nil) != (len(keys) == 2) {
			t.Errorf("got %s and %v, want %s", stretchesOf(v), v.Locked, want)
		}
	}
}

// damages returns the ways to spoil one object of a sample. The other samples supply foreign objects.
func (s *sample) damages(short string, otherStore, otherTimeline *sample) map[string]func(*shelf) {
	name, data := s.name(short), s.place.data[s.name(short)]
	replace := func(with []byte) func(*shelf) { return func(p *shelf) { p.data[name] = with } }
	all := map[string]func(*shelf){
		"missing":             func(p *shelf) { delete(p.data, name) },
		"listed but missing":  replace(nil),
		"longer":              replace(append(slices.Clone(data), 0)),
		"zeroed":              replace(make([]byte, len(data))),
		"of another store":    replace(otherStore.place.data[otherStore.name(short)]),
		"of another timeline": replace(otherTimeline.place.data[otherTimeline.name(short)]),
	}
	for other, o := range s.objects {
		if other != short {
			all["swapped with "+other] = func(p *shelf) { p.data[name], p.data[o.Name()] = p.data[o.Name()], data }
		}
	}
	tab, err := readTable(s.t.Context(), s.place, s.objects[short], tableRead)
	s.must(err)
	rowsAt := headerBytes + len(name)
	regions := map[string]int{"magic": 0, "version": 9, "name's length": 13, "piece count": 17, "name": rowsAt - 1, "checksum": rowsAt + len(tab.rows)*rowBytes}
	for i, r := range tab.rows {
		regions[fmt.Sprint("row ", i)] = rowsAt + i*rowBytes + rowBytes/2
		regions[fmt.Sprint("metas ", i)] = int(r.metasAt + r.Metas.Size/2)
		regions[fmt.Sprint("values ", i)] = int(r.valuesAt + r.Values.Size/2)
	}
	for region, at := range regions {
		altered := slices.Clone(data)
		altered[at] ^= 1
		all["altered in "+region], all["cut in "+region] = replace(altered), replace(data[:at])
	}
	return all
}

// keysAt reads a moment in both ways that a View has. Like a restore, it opens the store again after a bad base.
func (s *sample) keysAt(t *testing.T, st *StoreBackup, o OpenOptions) (map[string]string, Point, error) {
	v, err := st.Open(t.Context(), o)
	if err != nil {
		return nil, Point{}, err
	}
	defer v.Close()
	ix, err := v.Index(t.Context())
	keys := map[string]string{}
	if err == nil {
		err = v.Live(t.Context(), ix, func(key string, _ *mvcc.Version, value []byte) error {
			keys[key] = string(value)
			return nil
		})
		for key, k := range ix.InLogOrder() {
			value := make([][]byte, 1)
			single := v.Values(t.Context(), []int64{k.Position}, value)
			if want := s.states[ix.Rev][key]; single == nil && string(value[0]) != want || single != nil && err == nil {
				t.Errorf("key %s: Values returned %q and the error %v, want %q", key, value[0], single, want)
			}
		}
	}
	if b, ok := errors.AsType[*BadObjectError](err); ok && b.Retry {
		return s.keysAt(t, st, o)
	}
	return keys, v.At, err
}

// offered returns the revision that an error says can be had, or 0. It fails unless the error is a clear refusal.
func offered(t *testing.T, err error) int64 {
	if b, ok := errors.AsType[*BadObjectError](err); ok {
		return b.Whole.Revision
	}
	if n, ok := errors.AsType[*NotWholeError](err); !ok {
		t.Errorf("got the error %v, want a bad object or a moment that is not whole", err)
	} else if len(n.Nearest) > 0 {
		return n.Nearest[0].Revision
	}
	return 0
}

// TestBadObjects spoils each kind of object in each way. Verify must report it, and no moment may differ from the original.
func TestBadObjects(t *testing.T) {
	slow.Test(t)
	key := newAgeKey(t)
	for kind, recipients := range map[string][]age.Recipient{"plain": nil, "encrypted": {key.Recipient()}} {
		s := newSample(t, 1, firstTimeline, recipients...)
		otherStore, otherTimeline := newSample(t, 2, firstTimeline, recipients...), newSample(t, 1, TimelineID{2, 0xb}, recipients...)
		for short := range s.objects {
			for how, damage := range s.damages(short, otherStore, otherTimeline) {
				if kind == "encrypted" && !strings.Contains(how, "metas") && !strings.Contains(how, "values") {
					continue // the rest of an object is not encrypted
				}
				t.Run(kind+"/"+short+"/"+how, func(t *testing.T) {
					place := s.copyOfPlace()
					damage(place)
					v := s.checkReport(t, place, short, how, key)
					s.checkMoments(t, place, v, key)
					if short == "newest" && how != "missing" && !strings.HasPrefix(how, "swapped") {
						_, _, err := s.keysAt(t, storeIn(t, place), OpenOptions{Identities: []age.Identity{key}})
						if err == nil || offered(t, err) != 12 || !strings.Contains(err.Error(), "revision 12 ") {
							t.Errorf("the newest moment: got the error %v, want one that offers revision 12", err)
						}
					}
				})
			}
		}
	}
}

// checkReport checks that Verify reports a damage, with the key and without it.
func (s *sample) checkReport(t *testing.T, place *shelf, short, how string, key age.Identity) (v *Findings) {
	for _, o := range []VerifyOptions{{ChecksumsOnly: true}, {Identities: []age.Identity{key}}} {
		v = verdictOf(t, place, o)
		report := fmt.Sprint(v.Faults)
		// A missing object leaves no trace at the end of the log, and looks like a removal at the end of a base.
		silent := map[string]string{"newest": "5-12 0", "old1": "10-14 3", "new1": "5-14 1"}[short]
		switch {
		case how != "missing" && !strings.Contains(report, s.name(short)):
			t.Errorf("got the faults %s, want one that names the object", report)
		case how != "missing":
		case silent != "":
			if got := fmt.Sprint(strings.TrimSuffix(stretchesOf(v), "?"), " ", v.Unused); got != silent {
				t.Errorf("got the stretches and unused objects %s, want %s", got, silent)
			}
		case !strings.Contains(report, "missing"):
			t.Errorf("got the faults %s, want one about a missing object", report)
		}
	}
	return v
}

// checkMoments checks that each moment is right or is refused. Those that are proved, or that an error offers, must be right.
func (s *sample) checkMoments(t *testing.T, place *shelf, v *Findings, key age.Identity) {
	errs := map[int64]error{}
	for rev := range int64(sampleLast + 2) { // 0 is the newest moment
		keys, at, err := s.keysAt(t, storeIn(t, place), OpenOptions{At: Moment{Revision: rev}, Identities: []age.Identity{key}})
		if errs[rev] = err; err == nil && (rev != 0 && at.Revision != rev || !maps.Equal(keys, s.states[at.Revision])) {
			t.Errorf("revision %d: got %v at %v, want %v", rev, keys, at, s.states[at.Revision])
		}
		if rev == 0 && err == nil && at.Revision != sampleLast && place.has(s.name("newest")) {
			t.Errorf("the newest moment is %v, want revision %d or an error", at, sampleLast)
		}
	}
	for rev, err := range errs {
		if err == nil {
			continue
		}
		if slices.ContainsFunc(v.Stretches, func(s Stretch) bool { return s.First.Revision <= rev && rev <= s.Last.Revision }) {
			t.Errorf("revision %d is proved, but: %v", rev, err)
		}
		// Only Verify reads all objects, so a reader cannot know of a second fault.
		if other := offered(t, err); other != 0 && errs[other] != nil && len(v.Faults) == 1 && rev == 0 {
			t.Errorf("%v, but that fails too: %v", err, errs[other])
		}
	}
}

func (s *shelf) has(name string) bool {
	_, ok := s.data[name]
	return ok
}

// TestVerifyComparesBases writes bases that have the right checksums, but are not what the log leads to.
func TestVerifyComparesBases(t *testing.T) {
	without := func(kind uint8) func([]drivers.Entry) []drivers.Entry {
		return func(e []drivers.Entry) []drivers.Entry {
			i := slices.IndexFunc(e, func(e drivers.Entry) bool { return e.Kind == kind })
			return slices.Delete(e, i, i+1)
		}
	}
	value := func(change func(string) string) func([]drivers.Entry) []drivers.Entry {
		return func(e []drivers.Entry) []drivers.Entry {
			e[0].Value = []byte(change(string(e[0].Value)))
			return e
		}
	}
	var deleted drivers.Entry
	for says, edit := range map[string]func([]drivers.Entry) []drivers.Entry{
		`lacks the key "d"`:             without(mvcc.KindPut),
		`only the base has the key "b"`: func(e []drivers.Entry) []drivers.Entry { return slices.Insert(e, 0, deleted) },
		`the key "d" differs`:           value(strings.ToUpper),
		"bytes instead of":              value(func(s string) string { return s[1:] }),
		"the users differ":              without(mvcc.KindUser),
		"the leases differ":             without(mvcc.KindLease),
	} {
		s := newSample(t, 1, firstTimeline)
		b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{s.change("b")})
		deleted = b.Entries()[0]
		s.log("lease", s.piece(&pb.LeaseGrantRequest{ID: 8, TTL: 60}, s.change("h")))
		s.base("wrong", edit)
		if v := verdictOf(t, s.place, VerifyOptions{}); len(v.Faults) != 1 || !strings.Contains(v.Faults[0].Error(), says) || v.Compared != 1 {
			t.Errorf("got %+v, want the fault %q", v, says)
		}
	}
}

// TestVerifyWhileTheServerWorks merges or removes objects just before Verify reads one of them.
func TestVerifyWhileTheServerWorks(t *testing.T) {
	for _, c := range []struct {
		at, stretches string
		merge, remove []string
	}{
		{at: "later", stretches: "5-14", merge: []string{"later", "newest"}},
		{at: "newest", stretches: "5-14", merge: []string{"later", "newest"}},
		{at: "later", stretches: "5-14", merge: []string{"log", "merged", "later"}},
		{at: "merged", stretches: "5-14", merge: []string{"merged", "later"}}, // across a base
		{at: "old1", stretches: "10-14", remove: []string{"old0", "old1", "log", "merged"}},
		{at: "merged", stretches: "10-14", remove: []string{"old0", "old1", "log", "merged"}},
	} {
		s := newSample(t, 1, firstTimeline)
		s.place.reading = func(name string) error {
			if name != s.name(c.at) {
				return nil
			}
			s.place.reading = nil
			var pieces []*Piece
			for _, short := range slices.Concat(c.merge, c.remove) {
				pieces = append(pieces, s.pieces[short]...)
				delete(s.place.data, s.name(short))
			}
			if c.merge != nil {
				s.log("joined", pieces...)
			}
			return nil
		}
		if v := verdictOf(t, s.place, VerifyOptions{}); stretchesOf(v) != c.stretches || len(v.Faults)+v.Unused > 0 || c.merge != nil && v.Compared != 1 || s.place.reading != nil {
			t.Errorf("%+v: got %+v", c, v)
		}
	}
}

// The upload of a base takes long, and the log goes on meanwhile. So a second listing may have a base that Verify has passed.
func TestVerifyMeetsALateBase(t *testing.T) {
	s := newSample(t, 1, firstTimeline)
	whole := s.copyOfPlace()
	delete(s.place.data, s.name("new1"))
	s.place.reading = func(name string) error {
		if name == s.name("newest") {
			s.place.data[s.name("new1")] = whole.data[s.name("new1")]
			delete(s.place.data, s.name("later"))
			delete(s.place.data, s.name("newest"))
			s.log("joined", slices.Concat(s.pieces["later"], s.pieces["newest"])...)
		}
		return nil
	}
	if v := verdictOf(t, s.place, VerifyOptions{}); stretchesOf(v) != "5-14" || len(v.Faults)+v.Unused > 0 || s.objects["joined"] == nil {
		t.Errorf("got %+v", v)
	}
}

// A lock may keep the log of an expired timeline after its bases are gone. In the newest timeline the same is a fault.
func TestVerifyAcceptsAnExpiringTimeline(t *testing.T) {
	s := newSample(t, 1, firstTimeline)
	maps.DeleteFunc(s.place.data, func(name string, _ []byte) bool { return strings.Contains(name, "/base-") })
	if v := verdictOf(t, s.place, VerifyOptions{}); len(v.Faults) != 1 {
		t.Errorf("got %+v, want a fault", v)
	}
	maps.Copy(s.place.data, newSample(t, 1, TimelineID{2, 0xb}).place.data)
	if v := verdictOf(t, s.place, VerifyOptions{}); len(v.Faults) != 0 || v.Unused != 4 {
		t.Errorf("got %+v, want 4 unused objects and no fault", v)
	}
}

func TestVerifyDoesNotBlameTheBackupForThePlace(t *testing.T) {
	s, away := newSample(t, 1, firstTimeline), errors.New("the bucket is away")
	for short := range s.objects {
		s.place.reading = func(name string) error { return map[string]error{s.name(short): away}[name] }
		if verdicts, err := storeIn(t, s.place).Verify(t.Context(), VerifyOptions{}); !errors.Is(err, away) {
			t.Errorf("%s: got %v and the error %v", short, verdicts, err)
		}
	}
}

// Two servers may upload at once. One takes a base at the end of its own object, and the chain takes the other's longer object.
func TestBaseWithinAPieceIsNoFault(t *testing.T) {
	s := newSample(t, 1, TimelineID{Number: 1})
	fork, shared := s.index, s.change("h")
	s.log("shorter", s.piece(shared))
	s.base("within", nil)
	s.index = fork
	s.log("longer", s.piece(shared, s.change("i")), s.piece(s.change("j")))

	v := verdictOf(t, s.place, VerifyOptions{})
	if want := fmt.Sprint(s.objects["old0"].ToRev, "-", s.index.Rev); len(v.Faults) > 0 || stretchesOf(v) != want || v.Compared != 1 {
		t.Errorf("got the faults %v, the stretches %s and %d compared bases, want none, %s and 1", v.Faults, stretchesOf(v), v.Compared, want)
	}
	for rev := fork.Rev; rev <= s.index.Rev; rev++ {
		view, err := storeIn(t, s.place).Open(t.Context(), OpenOptions{At: Moment{Revision: rev}})
		s.must(err)
		if view.At.Revision != rev || view.Base.Revision != s.objects["new0"].ToRev || len(view.Notes) > 0 {
			t.Errorf("revision %d: got %s from the base at %s, with the notes %q", rev, view.At, view.Base, view.Notes)
		}
		s.must(view.Close())
	}

	damaged := s.copyOfPlace()
	damaged.data[s.name("within1")] = slices.Clone(damaged.data[s.name("within1")])
	damaged.data[s.name("within1")][s.objects["within1"].Size-1] ^= 1
	if v := verdictOf(t, damaged, VerifyOptions{}); len(v.Faults) != 1 {
		t.Errorf("got the faults %v, want one for the damaged base", v.Faults)
	}
}
