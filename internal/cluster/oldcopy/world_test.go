package oldcopy_test

import (
	"context"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

// This file is the model of TestHistories. Package witness writes and reads its records, and package lineage keeps its writes.
// It models only Raft's configuration, and the steps of a pair. Each step is atomic: test/model/pair.pml has their interleavings.

// events is a set of things that have happened. The oracles read it, and the rules never do.
type events uint64

type member struct {
	id    uint64
	voter bool
	pact  oldcopy.LastPact
	// line has the events of that pact, of the member's claim, and of all pacts that this pact has replaced.
	line events
	// toEnd has the pacts that the member has not got round to ending.
	toEnd []oldcopy.Memory
}

func (m member) String() string { return string(rune('a' + m.id - 1)) }

// A history is one cluster at one moment. All its voters have all its entries.
type history struct {
	members      []member
	index, since uint64
	changes      int
	revision     int64
	lineage      *lineage.Lineage
	forks        []oldcopy.Fork
	has          events
}

func (h *history) find(id uint64) *member {
	if i := slices.IndexFunc(h.members, func(m member) bool { return m.id == id }); i >= 0 {
		return &h.members[i]
	}
	return nil
}

func (h *history) voters() (ids []uint64) {
	for _, m := range h.members {
		if m.voter {
			ids = append(ids, m.id)
		}
	}
	return ids
}

func (h *history) describe(m *member) oldcopy.Member {
	d := oldcopy.Member{Lineage: h.lineage, Revision: h.revision, Changes: h.changes, Forks: h.forks, Voting: m.voter, Since: h.since, Pact: m.pact}
	for _, other := range h.members {
		if other.voter {
			d.Voters++
		}
		if other.id != m.id {
			d.Others = append(d.Others, other.id)
		}
	}
	return d
}

// answer returns what m tells a caller.
func (w *world) answer(h *history, m *member, caller uint64) *oldcopy.Side {
	s := &oldcopy.Side{ID: m.id, Pact: m.pact, Solo: m.voter && len(h.voters()) == 1}
	s.Pact.Partner = 0
	s.WithThird = w.releaseOf(m.id) == current && m.pact.ID != "" && m.pact.Partner != caller
	if s.Solo {
		s.Lineage = h.lineage
	}
	return s
}

type release int

const (
	current release = iota
	release05
	release04 // names no stage
)

// An object is a record, with the truth about its writer.
type object struct {
	name    string
	data    []byte
	knew    events
	release release
	// byLearner is set if the writer had no vote. line has the pacts that it or its partner had, and all that those replaced.
	byLearner bool
	line      events
	changes   int
	// defies is set if the original wrote the record after a recovery had given it up.
	defies bool
}

func (o object) isFirst() bool { return strings.HasSuffix(o.name, "/1") }

// beginsAnew reports whether the record begins a pact between two members without one, after more changes of members than h has.
func (o object) beginsAnew(h *history) bool {
	return o.isFirst() && o.line == 0 && o.changes > h.changes
}

// place is a bucket in memory. Only one goroutine creates objects, and none reads meanwhile.
type place struct {
	destination.Target
	objects []object
	writer  object
}

func (p *place) CreateObject(ctx context.Context, name string, data []byte) error {
	if _, err := p.ReadSmallObject(ctx, name, 0); err == nil {
		return fs.ErrExist
	}
	o := p.writer
	o.name, o.data = name, data
	p.objects = append(slices.Clip(p.objects), o)
	return nil
}

func (p *place) ReadSmallObject(_ context.Context, name string, _ int64) ([]byte, error) {
	if i := slices.IndexFunc(p.objects, func(o object) bool { return o.name == name }); i >= 0 {
		return p.objects[i].data, nil
	}
	return nil, fs.ErrNotExist
}

func (p *place) ScanObjects(_ context.Context, _ string, begin func() destination.Visitor) error {
	visit := begin()
	for _, o := range p.objects {
		visit(o.name, 0)
	}
	return nil
}

func (*place) String() string { return "memory" }

// A split is the way in which a second history has begun.
type split string

const (
	cloned    split = "cloned"
	forced    split = "forced"
	recovered split = "recovered"
)

// A world is a witness and the one or two histories that use it.
type world struct {
	rules    func(oldcopy.Facts) oldcopy.Answer
	releases func(id uint64, records int) release

	// live[0] is the original. After a split, live[1] is the other history.
	live  []history
	split split
	// beforeSplit has the original's events at the split.
	beforeSplit events
	// copies has each earlier state of the live histories. Copy n is the state that step n+1 has changed.
	copies []history
	place  place
	// pacts is what the witness lists. It is nil after a change.
	pacts []oldcopy.Pact

	lastID uint64
	// all has each event so far. data has the writes and the changes of members.
	all, data, writes, promotions, recovery, forcing events
	mishaps                                          int
	story                                            []string
}

func (w *world) clone() *world {
	c := *w
	c.live = slices.Clone(w.live)
	for i := range c.live {
		c.live[i].members = slices.Clone(c.live[i].members)
	}
	c.copies, c.story = slices.Clip(w.copies), slices.Clip(w.story)
	return &c
}

func (w *world) releaseOf(id uint64) release { return w.releases(id, len(w.place.objects)) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// as returns a member's access to the witness.
func (w *world) as(h *history, m *member) witness.Witness {
	d := h.describe(m)
	stage, release := d.Stage(), w.releaseOf(m.id)
	switch release {
	case release05:
		stage.Ordered = false
	case release04:
		stage = oldcopy.Stage{}
	}
	w.place.writer = object{knew: h.has, release: release, byLearner: !m.voter, line: m.line, changes: h.changes, defies: w.recovery&^h.has != 0}
	w.pacts = nil
	return witness.Witness{Place: witness.NewBucket(&w.place), Name: m.String(), Stage: stage}
}

func (w *world) listed() []oldcopy.Pact {
	if w.pacts == nil {
		w.pacts = append([]oldcopy.Pact{}, must(witness.Witness{Place: witness.NewBucket(&w.place)}.All(context.Background(), nil))...)
	}
	return w.pacts
}

func (w *world) look(id string) oldcopy.Pact {
	if i := slices.IndexFunc(w.listed(), func(p oldcopy.Pact) bool { return p.ID == id }); i >= 0 {
		return w.pacts[i]
	}
	if id == "" || !slices.ContainsFunc(w.place.objects, func(o object) bool { return strings.Contains(o.name, id) }) {
		return oldcopy.Pact{ID: id}
	}
	return must(witness.Witness{Place: witness.NewBucket(&w.place)}.Look(context.Background(), id))
}

// atStart returns the complete facts of a member that starts with the rest of its history.
func (w *world) atStart(h *history, m *member) oldcopy.Facts {
	f := oldcopy.Facts{Member: h.describe(m), Starting: m.voter, Own: w.look(m.pact.ID), Pacts: w.listed(), Listed: true, Complete: true, Current: true}
	if partner := h.find(m.pact.Partner); partner != nil {
		f.Partner = w.answer(h, partner, m.id)
	}
	if !m.voter || f.Member.Voters > 1 {
		f.StartedWith = m.pact.ID
	}
	return f
}

// happen adds a Raft entry to a history.
func (w *world) happen(h *history) events {
	e := w.all + 1
	w.all |= e
	h.has |= e
	h.index++
	return e
}

func (w *world) configure(h *history) events {
	e := w.happen(h)
	h.since = h.index
	return e
}

func (w *world) write(h *history) {
	e := w.happen(h)
	w.data |= e
	w.writes |= e
	next := *h.lineage.Begin(uint64(e), h.revision)
	h.revision++
	next.Tally.Revision = h.revision
	h.lineage = &next
}

// promote gives a learner a vote. The members give up their pacts as drivers/raft/PAIR.md says.
func (w *world) promote(h *history, m *member) {
	voters := h.voters()
	for _, id := range voters {
		h.find(id).pact.Held = h.find(id).pact.Held && len(voters) == 1
	}
	m.voter, m.pact.Held = true, false
	w.promotions |= w.configure(h)
}

func (w *world) join(h *history) {
	w.lastID++
	h.members = append(h.members, member{id: w.lastID})
	h.changes++
	w.data |= w.configure(h)
	w.promote(h, h.find(w.lastID))
}

func (w *world) remove(h *history, id uint64) {
	h.members = slices.DeleteFunc(h.members, func(m member) bool { return m.id == id })
	h.changes++
	w.data |= w.configure(h)
}

// claim claims the member's pact, after the loss of its partner or after a planned stop.
func (w *world) claim(h *history, m *member) {
	if !w.look(m.pact.ID).Open() {
		return
	}
	token := oldcopy.Nobody
	if m.pact.Held {
		token = strings.Repeat("T", 26) + string(rune('A'+len(w.place.objects)%26)) + strings.ToUpper(m.String())
		m.pact.Token = token
		m.line |= w.happen(h)
	}
	must(w.as(h, m).Claim(context.Background(), m.pact.ID, token))
}

func (w *world) demote(h *history, m *member) {
	m.voter = false
	w.configure(h)
}

// claimIfAlone makes the claim that follows a planned stop.
func (w *world) claimIfAlone(h *history) {
	if voters := h.voters(); len(voters) == 1 {
		w.claim(h, h.find(voters[0]))
	}
}

// makePact takes the steps that make a pact, up to the given one. Step 6 ends the old pacts.
func (w *world) makePact(h *history, leader, partner *member, lastStep int) {
	var old []oldcopy.Memory
	for _, m := range []*member{leader, partner} {
		if r := (oldcopy.Memory{ID: m.pact.ID, Token: m.pact.Token}); r.ID != "" && !slices.Contains(old, r) {
			old = append(old, r)
		}
	}
	access := w.as(h, leader)
	line := leader.line | partner.line
	w.place.writer.line = line
	id := must(access.Begin(context.Background(), old...))
	if lastStep >= 2 {
		partner.pact, partner.line = oldcopy.LastPact{Partner: leader.id, Index: h.index}, 0
	}
	if lastStep < 4 {
		leader.toEnd = append(slices.Clip(leader.toEnd), oldcopy.Memory{ID: id})
		return
	}
	leader.line = line | w.happen(h)
	leader.pact = oldcopy.LastPact{ID: id, Partner: partner.id, Index: h.index, Held: true}
	leader.toEnd = slices.Concat(leader.toEnd, old)
	if lastStep >= 5 {
		partner.pact = oldcopy.LastPact{ID: id, Partner: leader.id, Index: h.index, Held: true}
		partner.line = leader.line
	}
	if lastStep != 5 {
		w.endPacts(h, leader)
	}
}

func (w *world) endPacts(h *history, m *member) {
	for _, old := range m.toEnd {
		must(0, w.as(h, m).Replace(context.Background(), old))
	}
	m.toEnd = nil
}

// fork makes a member of a copy a cluster of its own, and starts it.
func (w *world) fork(h *history, id uint64) {
	m := *h.find(id)
	m.voter, m.toEnd = true, nil
	removals := len(h.members) - 1
	if removals == 0 {
		removals = 2 // a placeholder comes and goes
	}
	h.members = []member{m}
	overrule := func(pact string) { must(0, w.as(h, &m).Overrule(context.Background(), pact)) }
	endsOwn := w.split == recovered && m.pact.ID != ""
	if endsOwn && w.releaseOf(id) != current { // those releases may not wait for the fork
		overrule(m.pact.ID)
	}
	h.changes += removals
	h.forks = []oldcopy.Fork{{ID: 1, Recovery: w.split == recovered}}
	e := w.configure(h)
	if w.data |= e; w.split == recovered {
		h.revision += lineage.RestoreDistance
		w.recovery = e
	} else {
		w.forcing = e
	}
	if endsOwn {
		overrule(m.pact.ID)
	}
	w.claimIfAlone(h)
	rules := w.rules
	if w.releaseOf(id) != current {
		rules = judgeAsReleased
	}
	for _, pact := range rules(w.atStart(h, &h.members[0])).End {
		overrule(pact)
	}
}

// A step leads to the next world.
type step struct {
	name string
	// side is the live history that it changes.
	side   int
	mishap bool
	do     func(*world, *history)
}

func (w *world) take(s step) *world {
	next := w.clone()
	next.copies = append(next.copies, w.live[s.side])
	next.story = append(next.story, s.name)
	if s.mishap {
		next.mishaps++
	}
	s.do(next, &next.live[s.side])
	return next
}

const emptying = "the witness is emptied"

// steps returns all that can happen next.
func (w *world) steps() (all []step) {
	for side := range w.live {
		h := &w.live[side]
		add := func(mishap bool, do func(*world, *history), name string, args ...any) {
			if side == 1 {
				name = "there " + name
			}
			all = append(all, step{fmt.Sprintf(name, args...), side, mishap, do})
		}
		if w.runs(h) {
			w.memberSteps(h, add)
			w.pairSteps(h, add)
		}
	}
	if len(w.place.objects) > 0 {
		all = append(all, step{emptying, 0, true, func(w *world, _ *history) { w.place.objects, w.pacts = nil, nil }})
	}
	return all
}

// runs reports whether the checks of an only voter let a history go on that does not restart.
func (w *world) runs(h *history) bool {
	m := h.find(h.voters()[0])
	f := w.atStart(h, m)
	f.Starting, f.StartedWith = false, ""
	return w.rules(f).Next == oldcopy.Serve
}

type adder func(mishap bool, do func(*world, *history), name string, args ...any)

func (w *world) memberSteps(h *history, add adder) {
	voters := len(h.voters())
	if len(w.story) == 0 || !strings.HasSuffix(w.story[len(w.story)-1], "write") {
		add(false, (*world).write, "write")
	}
	if len(h.members) < 3 {
		add(false, (*world).join, "join")
	}
	for _, m := range h.members {
		if !m.voter {
			add(false, func(w *world, h *history) { w.promote(h, h.find(m.id)) }, "%v returns", m)
		}
		if !m.voter || voters > 1 {
			add(false, func(w *world, h *history) { w.remove(h, m.id); w.claimIfAlone(h) }, "remove %v", m)
		}
		if voters == 3 && m.pact.ID != "" {
			add(false, func(w *world, h *history) { w.remove(h, m.id); w.join(h) }, "replace %v", m)
		}
		if len(m.toEnd) > 0 {
			add(false, func(w *world, h *history) { w.endPacts(h, h.find(m.id)) }, "%v ends pacts", m)
		}
	}
}

func (w *world) pairSteps(h *history, add adder) {
	voters := h.voters()
	if len(voters) != 2 {
		return
	}
	for i, id := range voters {
		m, partner := *h.find(id), *h.find(voters[1-i])
		open := m.pact.Held && m.pact.Partner == partner.id && w.look(m.pact.ID).Open()
		add(false, func(w *world, h *history) {
			h.find(m.id).pact.Held = false
			w.demote(h, h.find(m.id))
			w.claimIfAlone(h)
		}, "%v stops", m)
		if open {
			add(false, func(w *world, h *history) { w.claim(h, h.find(m.id)); w.demote(h, h.find(partner.id)) }, "%v takes over", m)
		}
		pact := func(lastStep int) func(*world, *history) {
			return func(w *world, h *history) { w.makePact(h, h.find(m.id), h.find(partner.id), lastStep) }
		}
		if open && partner.pact == (oldcopy.LastPact{ID: m.pact.ID, Partner: m.id, Index: m.pact.Index, Held: true}) {
			add(true, func(_ *world, h *history) { h.find(m.id).pact.Held = false }, "%v gives up", m)
			continue
		}
		add(true, pact(2), "%v's pact fails after step 2", m)
		add(true, pact(4), "%v's pact fails after step 4", m)
		if i == 0 { // it makes no difference who leads these
			add(false, pact(6), "pact")
			add(true, pact(1), "a pact is begun")
			add(true, pact(5), "a pact ends no other")
		}
	}
}

// splits returns the ways in which a second history can begin, on the present state or on a copy.
func (w *world) splits() (all []step) {
	states := append(slices.Clip(w.copies), w.live[0])
	for i, from := range states {
		begin := func(how split, id uint64) func(*world, *history) {
			return func(w *world, _ *history) {
				h := from
				h.members = slices.Clone(from.members)
				for i := range h.members {
					h.members[i].toEnd = nil
				}
				w.beforeSplit = w.live[0].has
				if w.split = how; how != cloned {
					w.fork(&h, id)
				}
				w.live = append(w.live, h)
			}
		}
		if i == len(states)-1 {
			all = append(all, step{name: "clone", do: begin(cloned, 0)})
		}
		for _, m := range from.members {
			for _, how := range []split{forced, recovered} {
				all = append(all, step{name: fmt.Sprintf("%v of copy %d is %s", m, i, how), do: begin(how, m.id)})
			}
		}
	}
	return all
}
