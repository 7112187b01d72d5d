package repair

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// changes maps a key to its new state. nil deletes the key.
type changes map[string]*mvccpb.KeyValue

// settleLosses decides what to do about the data that cannot be recovered. It drops the rows with bad values, reports all losses, and
// returns the entries to append.
func (p *plan) settleLosses() (entries []drivers.Entry, _ error) {
	p.reportMended()
	p.reportGaps()
	c := p.changesFromSource()
	compact := p.settleBadValues(c)
	p.rows = slices.DeleteFunc(p.rows, func(r damage.SalvagedRow) bool { return r.BadValue })
	emit := func(e drivers.Entry) error {
		entries = append(entries, e)
		return nil
	}
	// If only old versions are lost, a compaction is enough. The revision stays, so clients that are up to date need not list again.
	currentStateIntact := len(c)+len(p.gaps) == 0 && !p.mayLackRelaxedWrites()
	if currentStateIntact && compact <= p.ix.Rev {
		if compact == 0 {
			return nil, nil
		}
		p.say(Changed, "the store is compacted at revision %d. All current values stay", compact)
		err := mvcc.NewRestorer(compact, emit).Finish(&mvcc.Metadata{})
		return entries, err
	}
	p.expireOrphans(c)
	auth, err := p.repairAuth()
	if err != nil {
		return nil, err
	}
	r := mvcc.NewRestorer(0, emit)
	rev, err := p.write(r, c)
	if err == nil {
		err = r.Finish(auth)
	}
	if err == nil {
		err = r.Descend(p.lineageAfter(c, rev), rev)
	}
	return entries, err
}

// mayLackRelaxedWrites reports whether the store may have crashed with --sync=relaxed. Clients may then have seen higher revisions.
func (p *plan) mayLackRelaxedWrites() bool {
	noteMayBeLost := p.db.VersionLost && !p.raft.Stopped
	return p.db.Reserved || p.raft.Reserved || noteMayBeLost
}

func (p *plan) reportMended() {
	for i := range p.rows {
		if row := &p.rows[i]; row.Mended {
			item := Item{Outcome: Mended}
			if r, _ := mvcc.Decode(entryOf(row)); len(r.Changes) > 0 {
				item.Key, item.Revision = r.Changes[0].Key, r.Changes[0].Main
			}
			p.sayOf(item, "one flipped bit at position %d is located by the checksum, and undone", row.Position)
		}
	}
}

func (p *plan) reportGaps() {
	const effect = "A key that changed there keeps its older state: it is missing, or has an older value, or exists although it was deleted"
	const others = "Changes of leases, users, roles, members, quotas or alarms may be lost too"
	for _, g := range p.gaps {
		item, revisions := Item{Outcome: Unknown, Revision: g.from}, fmt.Sprintf("from revision %d on", g.from)
		if g.to != unbounded {
			item.Until, revisions = g.to, fmt.Sprintf("at revisions %d to %d", g.from, g.to)
		}
		if g.to == g.from {
			revisions = fmt.Sprintf("at revision %d", g.to)
		}
		lost := fmt.Sprintf("%s lost, at positions %d to %d", human.Agree(g.count, "entry is", "entries are"), g.first, g.last)
		if g.count == 1 {
			lost = fmt.Sprintf("the entry at position %d is lost", g.first)
		}
		switch {
		case g.last == unbounded && p.raftLogFits():
			p.sayOf(item, "the end of the Raft log is uncertain, and revision %d is the last certain one. A crash alone loses no synced write, but a failing disk can", p.ix.Rev)
		case g.last == unbounded:
			p.sayOf(item, "revision %d is the last certain one. Later writes are lost, if there were any. %s. %s", p.ix.Rev, effect, others)
		case g.count == 0:
			p.sayOf(item, "up to position %d it is unknown which rows must exist. Any change %s may be lost, and deleted keys may return. %s", g.last, revisions, others)
		case g.onlyKeys:
			p.sayOf(item, "%s. Keys changed there, %s. %s", lost, revisions, effect)
		default:
			p.sayOf(item, "%s. Keys may have changed there, %s. %s. %s", lost, revisions, effect, others)
		}
	}
	for _, b := range p.raft.Later {
		for i := range b.Batch.Entries {
			r, _ := mvcc.Decode(&b.Batch.Entries[i]) // an entry that cannot be decoded has nothing to report
			p.auth.visitLost(&r)
			for _, c := range r.Changes {
				what := "put"
				if c.Tombstone() {
					what = "deletion"
				}
				p.sayOf(Item{Outcome: Lost, Key: c.Key, Revision: c.Main}, "the %s of revision %d is dropped, because writes before it are lost", what, c.Main)
			}
		}
	}
}

// changesFromSource returns the changes of keys that the source shows to have happened in a gap.
func (p *plan) changesFromSource() changes {
	c := changes{}
	if p.source.meta == nil || len(p.gaps) == 0 {
		return c
	}
	candidates := map[*gap][]string{}
	for _, key := range slices.Sorted(maps.Keys(p.source.live)) {
		if kv := p.source.live[key]; kv != nil && kv.ModRevision > p.newest[key].Main {
			g := p.gapAt(kv.ModRevision)
			candidates[g] = append(candidates[g], key)
		}
	}
	for _, g := range p.gaps {
		for _, key := range candidates[g] {
			kv := p.source.live[key]
			item := Item{Outcome: Changed, Key: key, Revision: kv.ModRevision}
			// A scrub leaves no trace of a deleted key. So the key may be absent for that reason, if the source is older than the compaction.
			_, traced := p.newest[key]
			doubtful := !traced && p.source.meta.Revision < p.ix.Compact
			// With more absent keys than lost entries, some of the keys were deleted, and nothing says which.
			tooMany := g.count > 0 && int64(len(candidates[g])) > g.count
			switch {
			case doubtful && tooMany:
				item.Outcome = Unknown
				p.sayOf(item, "the %s has it at revision %d. It was lost or deleted since, and stays absent", p.noun(), kv.ModRevision)
				continue
			case doubtful:
				p.sayOf(item, "it returns with the %s's value of revision %d, although it may have been deleted since", p.noun(), kv.ModRevision)
			default:
				p.sayOf(item, "it gets the %s's value of revision %d, as a new revision", p.noun(), kv.ModRevision)
			}
			c[key] = kv
		}
	}
	for key, v := range p.ix.Scan(mvcc.Everything, p.ix.Rev) {
		// If no gap can hold the deletion, the source is of a history that the store has left, as after a restore.
		fits := func(g *gap) bool { return g.to >= v.Main && g.from <= p.source.meta.Revision }
		_, liveInSource := p.source.live[key]
		sourceSawDeletion := !liveInSource && v.Main <= p.source.meta.Revision
		if sourceSawDeletion && slices.ContainsFunc(p.gaps, fits) {
			p.sayOf(Item{Outcome: Changed, Key: key, Revision: v.Main}, "it is deleted, because the %s shows that its deletion was lost", p.noun())
			c[key] = nil
		}
	}
	return c
}

// settleBadValues adds a change for each lost current value. It returns the revision at which the store must be compacted to free the
// lost old versions, or 0.
func (p *plan) settleBadValues(c changes) (compact int64) {
	for _, b := range p.bad {
		item := Item{Outcome: Lost, Key: b.Key, Revision: b.Main}
		_, replaced := c[b.Key]
		older, frees := p.source.live[b.Key], max(b.superseded, b.Main+1)
		switch {
		case b.superseded != 0 && frees <= p.ix.Compact:
			item.Outcome = Mended
			p.sayOf(item, "the damaged value of revision %d is dropped: a compaction has already freed it", b.Main)
		case b.superseded != 0, replaced:
			p.sayOf(item, "the old value of revision %d is lost. The key has changed since", b.Main)
			compact = max(compact, frees)
		case older != nil && older.ModRevision < b.Main:
			p.sayOf(item, "the current value, of revision %d, is lost. The key goes back to the %s's value of revision %d, as a new revision", b.Main, p.noun(), older.ModRevision)
			c[b.Key] = older
		default:
			p.sayOf(item, "the current value, of revision %d, is lost. The key is deleted", b.Main)
			c[b.Key] = nil
		}
	}
	return compact
}

// expireOrphans deletes the keys whose lease does not exist, as the end of that lease would.
func (p *plan) expireOrphans(c changes) {
	expire := func(key string, rev, lease int64) {
		if lease != 0 && p.ix.Lease(lease) == nil {
			p.sayOf(Item{Outcome: Lost, Key: key, Revision: rev}, "it is deleted, because its lease %x has expired or is lost", lease)
			c[key] = nil
		}
	}
	for _, key := range slices.Sorted(maps.Keys(c)) {
		expire(key, c[key].GetModRevision(), c[key].GetLease())
	}
	for key, v := range p.ix.Scan(mvcc.Everything, p.ix.Rev) {
		if _, changed := c[key]; !changed {
			expire(key, v.Main, v.Lease)
		}
	}
}

// write makes the changes above every revision that a client can have seen, and compacts there. It returns the new revision.
func (p *plan) write(r *mvcc.Restorer, c changes) (int64, error) {
	rev := p.ix.Rev
	if p.source.meta != nil {
		rev = max(rev, p.source.meta.Revision)
	}
	// Clients may have seen revisions that are lost. Without a raise, their caches would keep keys that the store no longer has.
	rev = lineage.FirstRevision(lineage.CauseRestored, rev, p.Machine.Now())
	for _, key := range slices.Sorted(maps.Keys(c)) {
		kv, old := &mvccpb.KeyValue{Key: []byte(key)}, p.ix.Get(key, p.ix.Rev)
		if from := c[key]; from != nil {
			kv.Value, kv.Lease, kv.ModRevision, kv.CreateRevision, kv.Version = from.Value, from.Lease, rev, rev, 1
			if old != nil {
				kv.CreateRevision, kv.Version = old.Create, old.Count+1
			}
		} else if old == nil {
			continue
		}
		data, err := proto.Marshal(kv)
		if err == nil {
			err = r.Add(&mvcc.Row{Main: rev, Tombstone: c[key] == nil, KeyValue: data})
		}
		if err != nil {
			return 0, err
		}
		rev++
	}
	p.say(Changed, "the revision is raised from %d to %d and marked as compacted, so that all clients list again. Older revisions can no longer be read", p.ix.Rev, rev)
	return rev, r.Bump(rev)
}

// A lost entry may have turned authentication on, or taken a permission away. If a repair simply kept the surviving entries, it would open
// the store, or give that permission back. So it assumes the worst, and tells the operator what to grant again.

// authTraces is what the surviving entries show of authentication. The numbers are the positions of the last such entries.
type authTraces struct {
	users, roles map[string]int64
	switched     int64 // authentication was turned on or off
	named        int64 // a change has the name of a user, so authentication was on
}

func (a *authTraces) visit(e *drivers.Entry, r *mvcc.Record) {
	if a.users == nil {
		a.users, a.roles = map[string]int64{}, map[string]int64{}
	}
	switch {
	case r.User != nil:
		a.users[string(r.User.Name)] = e.Position
	case r.Role != nil:
		a.roles[string(r.Role.Name)] = e.Position
	case r.Auth != nil:
		a.switched = e.Position
	case r.By != "":
		a.named = e.Position
	}
}

// visitLost takes note of an entry that can be read, but is dropped.
func (a *authTraces) visitLost(r *mvcc.Record) {
	if r.By != "" || r.Auth != nil && r.Auth.Enabled {
		a.named = unbounded
	}
}

// lastSuspect returns the last position at which an entry about users, roles or authentication may be lost, or 0.
func (p *plan) lastSuspect() (position int64) {
	m := p.source.meta
	for _, g := range p.gaps {
		if g.last == unbounded && p.raftLogFits() {
			continue // no entry is known to be lost, and a server would start with the same doubt
		}
		// A source from after the gap proves that no such entry is lost, if it has the same state.
		sourceIsLater := m != nil && m.Revision > g.to
		sourceAgrees := sourceIsLater && p.sameAuth(m.Auth.Users, m.Auth.Roles) && m.Auth.Enabled == p.ix.AuthEnabled()
		if !g.onlyKeys && !sourceAgrees {
			position = g.last
		}
	}
	return position
}

func (p *plan) sameAuth(users []*authpb.User, roles []*authpb.Role) bool {
	own := p.ix.Metadata()
	return slices.EqualFunc(own.Users, users, func(a, b *authpb.User) bool { return proto.Equal(a, b) }) &&
		slices.EqualFunc(own.Roles, roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) })
}

// mayHaveBeenOn reports whether authentication was on, or may have been turned on by a lost entry. A put without a user's name does not
// show that it was off: a restore, a repair and an older Keelson write such puts in any case.
func (p *plan) mayHaveBeenOn(suspect int64) bool {
	switch {
	case p.ix.AuthEnabled():
		return true
	case suspect <= p.auth.switched:
		return false // no entry that may be lost follows the last surviving switch
	case p.auth.named > p.auth.switched, p.ix.User(mvcc.RootName) != nil:
		return true
	case p.source.meta != nil:
		return p.source.meta.Auth.Enabled
	}
	// The entries of root and of the switch are often neighbours, so one lost page can take both. Other users then remain as a trace.
	return suspect != unbounded && len(p.ix.Metadata().Users) > 0
}

var errNoRoot = errors.New("authentication may have been on, and the user root is lost. A repair would open the store or lock everybody out. Give a snapshot with --from, or restore one")

// repairAuth returns the users to write again, and whether to turn authentication on.
func (p *plan) repairAuth() (*mvcc.Metadata, error) {
	suspect, m := p.lastSuspect(), new(mvcc.Metadata)
	on := p.mayHaveBeenOn(suspect)
	for name, u := range p.ix.Users() {
		outdated := on && p.auth.users[name] < suspect // a lost entry may have changed the user since its last surviving one
		var kept, taken []string
		for _, role := range u.Roles {
			isRoot := role == mvcc.RootName
			roleOutdated := on && p.auth.roles[role] < suspect
			roleIntact := isRoot || p.ix.Role(role) != nil && !roleOutdated
			switch {
			case isRoot && name == mvcc.RootName, !outdated && roleIntact:
				kept = append(kept, role)
			default:
				taken = append(taken, role)
			}
		}
		if outdated {
			p.say(Unknown, "user %q may have been deleted, or may have had a newer password", name)
		}
		if len(taken) > 0 {
			p.say(Changed, "user %q loses the roles %s, because a lost entry may have restricted them. Check each, and grant it again: etcdctl user grant-role", name, strings.Join(taken, ", "))
			m.Users = append(m.Users, &authpb.User{Name: u.Name, Password: u.Password, Options: u.Options, Roles: kept})
		}
	}
	if root := p.ix.User(mvcc.RootName); on && (root == nil || !root.Has(mvcc.RootName)) {
		user, err := p.restoreRoot(root)
		if err != nil {
			return nil, err
		}
		m.Users = append(m.Users, user)
	}
	if on && !p.ix.AuthEnabled() {
		p.say(Changed, "authentication is turned on, because a lost entry may have done so. The user root can turn it off: etcdctl auth disable")
	}
	tokensInDoubt := on && suspect > 0
	if len(m.Users) > 0 || tokensInDoubt {
		m.AuthRev, m.AuthEnabled = p.ix.AuthRev+1, on // a new token key makes every client log in again
	}
	return m, nil
}

// restoreRoot returns a user root with the role root. The argument is the surviving user, or nil.
func (p *plan) restoreRoot(root *mvcc.User) (*authpb.User, error) {
	if root != nil {
		p.say(Changed, "the user root gets the role root, which authentication requires")
		return &authpb.User{Name: root.Name, Password: root.Password, Options: root.Options, Roles: []string{mvcc.RootName}}, nil
	}
	if p.source.meta != nil {
		for _, u := range p.source.meta.Auth.Users {
			if string(u.Name) == mvcc.RootName {
				p.say(Changed, "the user root is taken from the %s, with the password that it had then", p.noun())
				return &authpb.User{Name: u.Name, Password: u.Password, Options: u.Options, Roles: []string{mvcc.RootName}}, nil
			}
		}
	}
	return nil, errNoRoot
}

// A repair records its losses in the lineage. So a backup that still has the lost writes is reported, and no other is.

// lineageBefore returns the lineage of the rows that are left, or nil.
func (p *plan) lineageBefore() *lineage.Lineage {
	if l := p.ix.LoggedLineage(); lineage.GenerationOf(p.last.Batch) == l.Current().ID {
		return l
	}
	return nil
}

// lineageAfter returns the lineage of the store that the changes lead to, at its new revision. It returns nil if that is unknown.
func (p *plan) lineageAfter(c changes, revision int64) *lineage.Lineage {
	l := p.lineageBefore()
	if l == nil {
		return nil
	}
	whole := p.ix.Rev // up to here nothing is lost
	for _, g := range p.gaps {
		whole = min(whole, g.from-1)
	}
	for _, b := range p.bad {
		if _, changed := c[b.Key]; changed && b.superseded == 0 {
			whole = min(whole, b.Main-1)
		}
	}
	if whole < l.Tally.Revision || len(c) > 0 {
		l = l.Back(whole).Begin(lineage.NewID(), whole)
		l = l.At(lineage.Tally{Revision: revision, Settings: l.Tally.Settings})
	}
	if p.source.meta != nil { // the repair has taken all that the source could add
		l = l.Waive(source.LineageOf(p.source.meta).Points()...)
	}
	return l
}

// stamp stamps the ID of the repair's batch, unless the lineage is unknown.
func (p *plan) stamp(id *drivers.BatchID, entries []drivers.Entry) {
	var r mvcc.LineageReader
	if l := p.lineageBefore(); l != nil {
		lineage.Stamp((*[16]byte)(id), l.Current().ID)
	}
	for i := range entries {
		_ = r.Add(&entries[i]) // they were just made
	}
	r.Stamp(id)
}
