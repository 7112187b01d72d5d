package archive

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"filippo.io/age"
	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// VerifyOptions says what StoreBackup.Verify checks.
type VerifyOptions struct {
	// Timeline is the ID or the number of a timeline. If it is empty, all timelines are checked.
	Timeline string
	// Identities decrypt the backup.
	Identities []age.Identity
	// ChecksumsOnly leaves out the replay, which needs the key.
	ChecksumsOnly bool
	// Progress is called with the bytes that were read, and those of all objects. Optional.
	Progress func(done, total int64)
}

// Findings is what StoreBackup.Verify has found in a timeline.
type Findings struct {
	// Timeline is from the last listing.
	Timeline *Timeline
	// Stretches are the parts of the spans that passed, the oldest first.
	Stretches []Stretch
	// Compared counts the bases that equal the replay up to them.
	Compared int
	// Faults are the bad objects, as *BadObjectError, and the breaks of the chain.
	Faults []error
	// Accepted has the faults that an operator has accepted. They are not in Faults.
	Accepted []error
	// Locked is ErrNoIdentity or ErrWrongKey, if a block could not be decrypted.
	Locked error
	// Unused counts the parts of bases and the log objects that no span covers. A removal or an upload may be under way.
	Unused int
}

// Stretch is a range of moments whose objects have the right checksums, and form a chain.
type Stretch struct {
	First, Last Point
	// Replayed is set if each entry was also decrypted, decoded and applied. Only then are the moments proved.
	Replayed bool
}

// Verify reads every object of the store, and replays each span. It returns a verdict for each timeline, the oldest first. An error means
// that the place could not be read. A server may merge and remove objects meanwhile.
//
// Verify needs memory for one object, and for two indexes of the store.
func (s *StoreBackup) Verify(ctx context.Context, o VerifyOptions) ([]*Findings, error) {
	timelines, err := s.Named(o.Timeline)
	if err != nil {
		return nil, err
	}
	var done, total int64
	for _, t := range timelines {
		total += t.Bytes
	}
	progress := func(bytes int64) {
		done += bytes
		if o.Progress != nil {
			o.Progress(done, max(done, total))
		}
	}
	var verdicts []*Findings
	for _, t := range slices.Backward(timelines) {
		v := &verifier{Findings: Findings{Timeline: t}, options: o, store: s, progress: progress, read: map[string]bool{}}
		if err := v.run(ctx); err != nil {
			return nil, err
		}
		if v.Timeline != nil {
			s.moveAccepted(&v.Findings)
			verdicts = append(verdicts, &v.Findings)
		}
	}
	return verdicts, nil
}

// verifier checks one timeline.
type verifier struct {
	Findings
	options  VerifyOptions
	store    *StoreBackup
	progress func(bytes int64)
	read     map[string]bool // the objects that are done

	// end is how far the walk has come. open is set if the last stretch reaches there.
	end  drivers.End
	open bool
	// state is the store at that end. It is nil unless the stretch is replayed.
	state *replay
}

// errRelisted means that an object has left the place, and that verifier.Timeline is from a new listing.
var errRelisted = errors.New("the timeline was listed again")

func (v *verifier) run(ctx context.Context) error {
	for v.Timeline != nil {
		if err := v.walk(ctx, v.Timeline); !errors.Is(err, errRelisted) {
			return err
		}
	}
	return nil
}

// walk checks the objects that are not done yet, and then the chain.
func (v *verifier) walk(ctx context.Context, t *Timeline) error {
	for i := range t.Spans {
		if err := v.span(ctx, &t.Spans[i]); err != nil {
			return err
		}
	}
	for _, o := range t.all() {
		if v.read[o.Name()] {
			continue
		}
		_, err := v.pieces(ctx, o)
		if err := v.recordBad(err); err != nil {
			return err
		}
		v.read[o.Name()] = true
	}
	v.Unused = t.unused()
	if !v.expiring(t) {
		v.Faults = append(v.Faults, t.breaks()...)
	}
	v.dropRemoved(t)
	return nil
}

// expiring reports whether a timeline looks like one whose removal has begun: it has no span, and is older than all that have one.
// A lock may keep its log long after its bases.
func (v *verifier) expiring(t *Timeline) bool {
	all := v.store.Timelines
	i := slices.IndexFunc(all, func(other *Timeline) bool { return other.ID == t.ID })
	whole := func(t *Timeline) bool { return t.Head() != nil }
	return !whole(t) && slices.ContainsFunc(all[:i], whole) && !slices.ContainsFunc(all[i+1:], whole)
}

func (t *Timeline) all() []*Object {
	objects := slices.Concat(t.Claims, t.Notes, t.Logs)
	for _, b := range t.Bases {
		objects = append(objects, b.Parts...)
	}
	return objects
}

// unused returns Findings.Unused. The sources of a merged object do not count.
func (t *Timeline) unused() (n int) {
	for _, b := range t.Bases {
		if !slices.ContainsFunc(t.Spans, func(s Span) bool { return slices.Contains(s.Bases, b) }) {
			n += len(b.Parts)
		}
	}
	for _, o := range t.Logs {
		if !slices.ContainsFunc(t.Spans, func(s Span) bool { return s.Bases[0].To.Position < o.To.Position && o.To.Position <= s.End.Position }) {
			n++
		}
	}
	return n
}

// breaks returns what the names prove to be missing.
func (t *Timeline) breaks() (faults []error) {
	if t.Reason == "" {
		faults = append(faults, &breakError{errors.New("the claim that began the timeline is missing"), "claim"})
	}
	for _, b := range t.Bases {
		// An upload that was interrupted leaves the first parts, in order.
		if last := b.Parts[len(b.Parts)-1]; !b.Complete() && (last.Final || last.Number != int64(len(b.Parts)-1)) {
			err := fmt.Errorf("a part of the base at %s is missing", b.Last())
			faults = append(faults, &breakError{err, fmt.Sprintf("parts-%d-%d", b.To.Position, len(b.Parts))})
		}
	}
	for i := 1; i < len(t.Spans); i++ {
		before, after := t.Spans[i-1], t.Spans[i]
		err := fmt.Errorf("objects are missing between %s and %s", before.Last, after.First)
		faults = append(faults, &breakError{err, fmt.Sprintf("gap-%d-%d", before.End.Position, after.Bases[0].To.Position)})
	}
	if t.Broken() {
		_, err := newest([]*Timeline{t}, true)
		faults = append(faults, &breakError{err, fmt.Sprintf("end-%d", t.End().Position)})
	}
	return faults
}

// dropRemoved takes the moments from the stretches that were removed during the walk.
func (v *verifier) dropRemoved(t *Timeline) {
	if len(t.Spans) == 0 {
		v.Stretches = nil
		return
	}
	first := t.Spans[0].First
	v.Stretches = slices.DeleteFunc(v.Stretches, func(s Stretch) bool { return s.Last.Revision < first.Revision })
	if len(v.Stretches) > 0 && v.Stretches[0].First.Revision < first.Revision {
		v.Stretches[0].First = first
	}
}

// span goes through the bases and the pieces of a span, in the order of their positions.
func (v *verifier) span(ctx context.Context, s *Span) error {
	bases := s.Bases
	basesUpTo := func(position int64) error {
		for ; len(bases) > 0 && bases[0].To.Position <= position; bases = bases[1:] {
			if err := v.base(ctx, s, bases[0]); err != nil {
				return err
			}
		}
		return nil
	}
	// No reader begins at a base within a piece or within a bad object. Only its checksums are checked, by walk.
	skipBefore := func(position int64) {
		for len(bases) > 0 && bases[0].To.Position < position {
			bases = bases[1:]
		}
	}
	beforePiece := func(position int64) error {
		skipBefore(position)
		return basesUpTo(position)
	}
	for _, o := range s.Logs {
		if err := basesUpTo(max(o.From.Position, s.Bases[0].To.Position)); err != nil {
			return err
		}
		if !v.read[o.Name()] {
			if err := v.log(ctx, o, beforePiece); err != nil {
				if err := v.recordBad(s.explain(err, nil)); err != nil {
					return err
				}
				if o.To.Position > v.end.Position {
					v.cut()
				}
			}
			v.read[o.Name()] = true
		}
		skipBefore(o.To.Position)
	}
	return basesUpTo(math.MaxInt64)
}

// log checks a log object. It calls before with the position at which each piece begins.
func (v *verifier) log(ctx context.Context, o *Object, before func(position int64) error) error {
	pieces, err := v.pieces(ctx, o)
	if err != nil {
		return err
	}
	for _, p := range pieces {
		if err := before(p.From.Position); err != nil {
			return err
		}
		if !v.open || p.To.Position <= v.end.Position {
			continue
		}
		at := v.Stretches[len(v.Stretches)-1].Last
		if p.From != v.end || p.FromRev != at.Revision {
			return bad(o, "it does not continue the history at %s", at)
		}
		if v.state != nil {
			if err := v.state.addLog(o, p); v.locked(err) {
				v.begin(at, nil)
			} else if err != nil {
				return err
			}
		}
		v.end, v.Stretches[len(v.Stretches)-1].Last = p.To, p.Last()
	}
	return nil
}

// base checks a base, and compares it with the replay. The replay goes on from the base, so its memory stays bounded.
func (v *verifier) base(ctx context.Context, s *Span, b *Base) error {
	first := b.Parts[0]
	// A second listing may have a new base that the replay has passed. Only its checksums are checked, by walk.
	if v.read[first.Name()] || v.open && b.To.Position < v.end.Position {
		return nil
	}
	if b == s.Bases[0] && b.To != v.end {
		v.cut()
	}
	state, loadErr := v.load(ctx, b)
	if err := v.recordBad(loadErr); err != nil {
		return err
	}
	v.read[first.Name()] = true
	switch {
	case loadErr != nil: // readers take an older base, so the stretch goes on
	case v.open && b.To != v.end:
		v.Faults = append(v.Faults, bad(first, "it has diverged from the log"))
	case !v.open, v.state == nil && state != nil:
		v.end = b.To
		v.begin(b.Last(), state)
	case state == nil:
	default:
		if difference := v.state.differs(state); difference != "" {
			v.Faults = append(v.Faults, bad(first, "the base at %s is not what the log before it leads to: %s", b.Last(), difference))
			v.cut()
			break
		}
		v.Compared++
		v.state = state
	}
	return nil
}

// load reads a base. It returns no state if the base cannot be decrypted, or need not be.
func (v *verifier) load(ctx context.Context, b *Base) (state *replay, _ error) {
	if !v.options.ChecksumsOnly {
		state = newReplay(v.options.Identities)
	}
	entries := int64(0)
	for i, o := range b.Parts {
		pieces, err := v.pieces(ctx, o)
		if i > 0 && !errors.Is(err, errRelisted) {
			v.read[o.Name()] = true
		}
		if err != nil {
			return nil, err
		}
		for _, p := range pieces {
			if p.From.Position != entries {
				return nil, bad(o, "it does not continue its base")
			}
			entries = p.To.Position
			if state == nil {
				continue
			}
			if err := state.add(o, p); v.locked(err) {
				state = nil
			} else if err != nil {
				return nil, err
			}
		}
	}
	if state == nil {
		return nil, nil
	}
	return state, state.reached(b.Parts[0], b.ToRev)
}

func (v *verifier) begin(at Point, state *replay) {
	v.Stretches = append(v.Stretches, Stretch{at, at, state != nil})
	v.open, v.state = true, state
}

func (v *verifier) cut() { v.open, v.state = false, nil }

// recordBad adds a *BadObjectError to the faults, and returns nil for it. It returns any other error, which ends the verification.
func (v *verifier) recordBad(err error) error {
	if !IsBad(err) {
		return err
	}
	v.Faults = append(v.Faults, err)
	return nil
}

// locked reports whether err says that the key is missing, and records that.
func (v *verifier) locked(err error) bool {
	if !errors.Is(err, ErrNoIdentity) && !errors.Is(err, ErrWrongKey) {
		return false
	}
	if v.Locked == nil {
		v.Locked = err
	}
	return true
}

// pieces reads a whole object. If the object is gone, and a new listing lacks it too, the error is errRelisted.
func (v *verifier) pieces(ctx context.Context, o *Object) ([]*Piece, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	pieces, err := ReadPieces(ctx, v.store.place, o)
	if !missing(err) {
		v.progress(o.Size)
		return pieces, err
	}
	c, lerr := list(ctx, v.store.place, prefix(o.Store, o.Timeline))
	switch {
	case lerr != nil:
		return nil, lerr
	case len(c.Stores) == 0:
		v.Timeline = nil
	case slices.ContainsFunc(c.Stores[0].Timelines[0].all(), func(listed *Object) bool { return *listed == *o }):
		return nil, err
	default:
		v.Timeline = c.Stores[0].Timelines[0]
	}
	return nil, errRelisted
}

// replay is a store that is rebuilt from pieces. It keeps a checksum in place of each value.
type replay struct {
	identities []age.Identity
	builder    *mvcc.Builder
	sums       map[string]uint64 // by live key
	last       int64             // the position of the last entry
	pruned     int64             // that position when the old versions were last dropped
}

func newReplay(identities []age.Identity) *replay {
	return &replay{identities: identities, builder: mvcc.NewIndex().Edit(false), sums: map[string]uint64{}}
}

func (r *replay) index() *mvcc.Index { return r.builder.Index(drivers.End{Position: r.last}) }

// pruneEvery is the minimum number of entries that a replay applies before it drops the versions that are no longer live.
const pruneEvery = 1 << 18

// addLog applies a piece of the log.
func (r *replay) addLog(o *Object, p *Piece) error {
	if err := r.add(o, p); err != nil {
		return err
	}
	if r.last-r.pruned >= int64(max(pruneEvery, r.builder.Keys())) {
		r.pruned = r.last
		ix := r.index()
		keys, _ := ix.Prunable("", ix.Rev, -1)
		r.builder.Prune(keys, ix.Rev)
		r.builder.TakeGarbage()
	}
	return r.reached(o, p.ToRev)
}

// reached returns an error unless the store has the revision that an object names.
func (r *replay) reached(o *Object, rev int64) error {
	if got := r.index().Rev; got != rev {
		return bad(o, "its entries lead to revision %d instead of %d", got, rev)
	}
	return nil
}

// add applies the entries of a piece.
func (r *replay) add(o *Object, p *Piece) error {
	metas, err := r.decode(o, p, p.Metas, p.metas)
	if err != nil {
		return err
	}
	values, err := r.decode(o, p, p.Values, p.values)
	if err != nil {
		return err
	}
	c, err := parseMetas(o, &p.row, metas)
	if err != nil {
		return err
	}
	for i := range c.entries {
		r.last++
		c.entries[i].Position = r.last
		record, err := mvcc.Decode(&c.entries[i])
		if err != nil {
			return bad(o, "%w", err)
		}
		for _, change := range record.Changes {
			switch value := c.value(values, int64(i)); {
			case change.Tombstone():
				delete(r.sums, change.Key)
			case len(value) != int(change.Size):
				return bad(o, "the value of key %q at revision %d has %d bytes instead of %d", change.Key, change.Main, len(value), change.Size)
			default:
				r.sums[change.Key] = xxhash.Sum64(value)
			}
		}
	}
	if err := r.builder.Load(c.entries); err != nil {
		return bad(o, "%w", err)
	}
	return nil
}

func (r *replay) decode(o *Object, p *Piece, b block, stored []byte) ([]byte, error) {
	compressed, err := decrypt(o, &p.row, stored, r.identities)
	if err != nil {
		return nil, err
	}
	return inflate(o, b, compressed)
}

// differs names the first difference between the replay of the log and a base. It returns "" if they are the same store.
func (r *replay) differs(base *replay) string {
	a, b := r.index(), base.index()
	if a.Rev != b.Rev {
		return fmt.Sprintf("the log leads to revision %d", a.Rev)
	}
	for key, v := range a.Scan(mvcc.Everything, a.Rev) {
		other := b.Get(key, b.Rev)
		if other == nil {
			return fmt.Sprintf("the base lacks the key %q", key)
		}
		same := *other
		if same.Position = v.Position; same != *v || r.sums[key] != base.sums[key] {
			return fmt.Sprintf("the key %q differs", key)
		}
	}
	for key := range b.Scan(mvcc.Everything, b.Rev) {
		if _, ok := r.sums[key]; !ok {
			return fmt.Sprintf("only the base has the key %q", key)
		}
	}
	return metadataDiffer(a.Metadata(), b.Metadata())
}

func metadataDiffer(a, b *mvcc.Metadata) string {
	switch {
	case !slices.EqualFunc(a.Leases, b.Leases, func(a, b mvcc.Lease) bool { return a.ID == b.ID && a.TTL == b.TTL && a.Remaining == b.Remaining }):
		return "the leases differ"
	case !slices.EqualFunc(a.Users, b.Users, func(a, b *authpb.User) bool { return proto.Equal(a, b) }):
		return "the users differ"
	case !slices.EqualFunc(a.Roles, b.Roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) }):
		return "the roles differ"
	case a.AuthEnabled != b.AuthEnabled || a.AuthRev != b.AuthRev:
		return "the state of authentication differs"
	case !slices.EqualFunc(a.Alarms, b.Alarms, func(a, b mvcc.Alarm) bool { return a.Member == b.Member && a.Type == b.Type }):
		return "the alarms differ"
	case !slices.Equal(a.Quotas, b.Quotas):
		return "the quotas differ"
	}
	return ""
}
