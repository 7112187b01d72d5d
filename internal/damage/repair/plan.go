package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/human"
)

// plan is the repaired log, before it is written.
type plan struct {
	files
	db     *damage.SalvagedDatabase
	raft   *damage.SalvagedRaftLog
	report Report

	rows []damage.SalvagedRow // ascending
	// end is the highest position that is known to have been used. last is the end of the repaired log.
	end  int64
	last drivers.End
	// unlisted is Database.Unlisted, less what the Raft log has supplied.
	unlisted int64
	// lostTail is set if writes after "end" may be lost.
	lostTail bool
	// newRaftLog is the identity for a new Raft log. It is nil if the store keeps the one that it has, or has none.
	newRaftLog *raft.Identity

	inventory
	source sourced
}

const restoreInstead = "Restore a backup instead (keelson restore --from SOURCE), or in a cluster replace this member"

// make makes the plan. fault is what a check of the store has found.
func (p *plan) make(ctx context.Context, fault error) error {
	p.describe(fault)
	if err := p.takeFromRaftLog(); err != nil {
		return err
	}
	provenEmpty := p.raft.Certain && p.end == 0
	if len(p.rows) == 0 && !provenEmpty {
		return fmt.Errorf("no row can be read from %s or from the Raft log. %s", p.database, restoreInstead)
	}
	if err := p.makeInventory(); err != nil {
		return err
	}
	if cluster := p.ix.Cluster(); cluster != 0 && p.raft.Cluster != 0 && p.raft.Cluster != cluster {
		return p.errForeign()
	}
	if err := p.takeFromSource(ctx); err != nil {
		return err
	}
	entries, err := p.settleLosses()
	if err = cmp.Or(p.checkMember(), err); err != nil { // a member has a better remedy than any that err names
		return err
	}
	if err := p.chooseRaftLog(len(entries) > 0); err != nil {
		return err
	}
	p.append(entries)
	if p.report.Store, err = walk(ctx, planned{plan: p}); err != nil && ctx.Err() == nil {
		return fmt.Errorf("the store would still have a fault after the repair: %w. %s", err, restoreInstead)
	}
	return err
}

// say adds an item to the report.
func (p *plan) say(outcome Outcome, format string, args ...any) {
	p.sayOf(Item{Outcome: outcome}, format, args...)
}

// sayOf is like say, for an item that names a key or revisions.
func (p *plan) sayOf(item Item, format string, args ...any) {
	item.Text = fmt.Sprintf(format, args...)
	p.report.Items = append(p.report.Items, item)
	if item.Outcome != Damaged && item.Outcome != Mended {
		p.report.Loses = true
	}
}

// describe reports the faults of the files.
func (p *plan) describe(fault error) {
	for _, text := range p.db.Faults {
		p.say(Damaged, "%s: %s", p.database, text)
	}
	bad := len(p.db.Missing)
	for i := range p.db.Rows {
		if r := &p.db.Rows[i]; r.BadValue || r.Mended {
			bad++
		}
	}
	if bad > 0 {
		p.say(Damaged, "%s: %s damaged or missing", p.database, human.Agree(bad, "row is", "rows are"))
	}
	switch {
	case p.raft.Fault != nil:
		p.say(Damaged, "%s", withoutAdvice(p.raft.Fault))
	case !p.raft.Exists && p.hadRaftLog():
		p.say(Damaged, "%s: the Raft log is missing. If the server has a --wal-dir, stop here and give that flag", p.raftDir)
	case len(p.report.Items) == 0:
		p.say(Damaged, "%s", withoutAdvice(fault))
	}
}

// withoutAdvice returns the first sentence of an error. The others tell the operator to run a repair.
func withoutAdvice(err error) string {
	text, _, _ := strings.Cut(err.Error(), ". ")
	return text
}

// hadRaftLog reports whether the store has or had a Raft log. Only a database that was written through one has marks.
func (p *plan) hadRaftLog() bool { return p.raft.Exists || p.db.Last.Mark != damage.BatchMark{} }

// raftLogFits reports whether a server could go on with the Raft log, once the database is whole again.
func (p *plan) raftLogFits() bool {
	r := p.raft
	intact := r.Exists && r.Fault == nil
	// A member whose Raft log is behind gets the missing entries from its leader. A single server has nobody to ask.
	canCatchUp := !r.Behind || r.Shared
	endsWithDatabase := len(r.Later) == 0 && r.End.Position == p.end
	return intact && canCatchUp && endsWithDatabase
}

func (p *plan) errForeign() error {
	return fmt.Errorf("the database %s does not belong to the Raft log in %s. Check --data-dir and --wal-dir. To continue with the database alone, move the Raft log away and repair again", p.database, p.raftDir)
}

// takeFromRaftLog makes p.rows from the rows of the database and the batches of the Raft log.
func (p *plan) takeFromRaftLog() error {
	db, r := p.db, p.raft
	if r.Foreign {
		return p.errForeign()
	}
	p.rows, p.end, p.last, p.unlisted = db.Rows, max(db.Reach, r.End.Position), r.End.End, db.Unlisted
	// A row may return although it was scrubbed, if all later rows do. That is the log as it was before the scrub.
	whole := p.end
	for _, b := range slices.Backward(r.Batches) {
		if b.After+int64(len(b.Batch.Entries)) == whole {
			whole = b.After
		}
	}
	p.unlisted = min(p.unlisted, whole)
	var added []damage.SalvagedRow
	mended, replayed := 0, 0
	for _, b := range r.Batches {
		for _, row := range (&sqlite.Marked{Batch: b.Batch, Mark: b.Mark}).Rows(b.After) {
			_, missing := slices.BinarySearch(db.Missing, row.Position)
			switch old := p.rowAt(row.Position); {
			case old != nil && old.BadValue && proves(old, row.Value):
				setValue(old, row.Value)
				mended++
			case old != nil:
				// The database's row is intact, or does not confirm the value in the Raft log.
			case row.Position > db.Reach && db.EndKnown:
				// The server stopped before it saved the row. That is no damage.
				added = append(added, rowOf(row))
				replayed++
			case missing, row.Position > db.Reach, row.Position > whole && row.Position <= db.Unlisted:
				// The row is lost, or may be. Any other absent row may have been scrubbed, and must not return.
				added = append(added, rowOf(row))
				mended++
			}
		}
	}
	p.insert(added)
	if i, _ := p.search(p.unlisted + 1); int64(i) == p.unlisted {
		p.unlisted = 0 // no row is absent
	}
	if mended > 0 {
		p.say(Mended, "the Raft log supplies %s", human.Count(mended, "row"))
	}
	if replayed > 0 {
		p.say(Mended, "the Raft log continues the database with %s", human.Count(replayed, "row"))
	}
	p.lostTail = !db.EndKnown
	if p.hadRaftLog() {
		// A server only warns of an uncertain end, because a crash is the likely cause. But this disk has already lost other bytes. A
		// member gets such writes back from its leader.
		endProven := r.Certain && r.End.Position == p.end
		leaderResends := r.Shared && p.raftLogFits()
		p.lostTail = !endProven && !leaderResends
		p.report.EndUncertain = !r.Certain && !p.lostTail
	}
	return nil
}

func (p *plan) search(position int64) (int, bool) {
	return slices.BinarySearchFunc(p.rows, position, func(r damage.SalvagedRow, position int64) int { return cmp.Compare(r.Position, position) })
}

func (p *plan) rowAt(position int64) *damage.SalvagedRow {
	if i, ok := p.search(position); ok {
		return &p.rows[i]
	}
	return nil
}

func (p *plan) insert(rows []damage.SalvagedRow) {
	p.rows = append(p.rows, rows...)
	slices.SortFunc(p.rows, func(a, b damage.SalvagedRow) int { return cmp.Compare(a.Position, b.Position) })
}

func rowOf(r sqlite.Row) damage.SalvagedRow {
	row := damage.SalvagedRow{Position: r.Position, Kind: r.Kind, Closing: r.Closing, Meta: r.Meta, Sums: r.Sums, Checked: r.Checked}
	setValue(&row, r.Value)
	return row
}

// stored is the inverse of rowOf.
func stored(r *damage.SalvagedRow, value []byte) sqlite.Row {
	return sqlite.Row{Position: r.Position, Kind: r.Kind, Closing: r.Closing, Meta: r.Meta, Value: value, Sums: r.Sums, Checked: r.Checked}
}

// setValue gives a row a value that is known to be right. If the row's checksum is what was damaged, the row will get new ones.
func setValue(r *damage.SalvagedRow, value []byte) {
	row := stored(r, value)
	_, r.Checked = row.Sound()
	r.Checked = r.Checked && row.Checked
	r.BadValue, r.Value = false, func() ([]byte, error) { return value, nil }
}

// proves reports whether a row agrees with a value from elsewhere: by its checksum, or else by its bytes.
func proves(r *damage.SalvagedRow, value []byte) bool {
	row := stored(r, value)
	if _, ok := row.Sound(); ok {
		return true
	}
	own, err := r.Value()
	return err == nil && slices.Equal(own, value)
}

// checkMember refuses the repair of a member of a cluster, unless nothing is lost and the Raft log stays.
//
// A member that lost data would diverge from the others. A member with a new Raft log would forget its votes and its acknowledgements,
// so a term could get two leaders, or a committed write could vanish.
func (p *plan) checkMember() error {
	hasOthers := p.raft.Shared || len(p.ix.Members()) > 1
	// Only the Raft log says which member this is. Without it, this server may be a removed member, and the listed one another server.
	mayBeRemoved := p.raft.Member == 0 && len(p.ix.RemovedMembers()) > 0 && p.hadRaftLog()
	if !hasOthers && !mayBeRemoved {
		return nil
	}
	if p.raftLogFits() && !p.report.Loses {
		return nil
	}
	id, name, urls := "ID", "NAME", "URLS"
	if m := p.ix.MemberByID(p.raft.Member); m != nil {
		id, name, urls = fmt.Sprintf("%x", m.ID), m.Name, strings.Join(m.PeerURLs, ",")
	}
	selfManaged := p.ix.WantedSize().Members != 0 // as with --peers, and after keelson init
	force, named := "--force-new-cluster", "--name "+name+" --force-new-cluster"
	if selfManaged { // a server with a file of settings ignores flags
		force = "the setting force-new-cluster"
		named = force
	}
	why, last := "this repair would lose data", "start it once with "+force+", stop it, and repair again"
	if !p.raftLogFits() {
		why = "it may have forgotten its votes and entries"
		last = fmt.Sprintf("rename %s to %[1]s.damaged, and start it once with %s", p.raftDir, named)
	}
	if len(p.ix.Members()) == 2 && raft.HasPact(p.raftDir) {
		return fmt.Errorf("this server is a member of a pair, and %s. Nothing was changed.\nIf the other member serves, it has all writes. Then move this data directory and its --wal-dir away, and start the server again.\nOtherwise this may be the newest data: keep it, and take a copy. If the continuous backup has more, restore that.\nTo continue with what is left here, stop the other member. Then, on this one, %s", why, last)
	}
	if selfManaged {
		return fmt.Errorf(`this server is or was a member of a cluster, and %s. Nothing was changed.
If the other members have a leader, stop this server, move its data directory and its --wal-dir away, and start it again. It then rejoins by itself. This loses the writes that are only here.
If they have no leader, keep this data, and follow the remedy in keelson status on one of them.
If no other member has data, %s. If it does not start, restore the backup`, why, last)
	}
	return fmt.Errorf(`this server is or was a member of a cluster, and %s. Nothing was changed.
Replace the member. The others have its data:
  etcdctl member remove %s
  etcdctl member add %s --peer-urls=%s
Then move its data directory and its --wal-dir away, and start it with the settings that the last command prints.
If no other member is left, %s. If it does not start, restore a snapshot`, why, id, name, urls, last)
}

// chooseRaftLog decides whether the store gets a new Raft log. It must, if the repair appends entries.
func (p *plan) chooseRaftLog(appends bool) error {
	r := p.raft
	keepsRaftLog := p.raftLogFits() && !appends
	if !p.hadRaftLog() || keepsRaftLog {
		return nil
	}
	p.newRaftLog = &raft.Identity{Cluster: r.Cluster, Member: r.Member, Origin: r.Origin}
	if m := p.ix.Member(); r.Member == 0 && m != nil {
		p.newRaftLog = &raft.Identity{Cluster: m.ClusterID, Member: m.ID}
	} else if r.Member == 0 {
		return errors.New("neither the database nor the Raft log says any more which server this is. " + restoreInstead)
	}
	if !p.raftLogFits() && !p.lostTail {
		p.say(Mended, "the Raft log provably has no write after revision %d. The server gets a new one, and keeps its identity", p.ix.Rev)
	}
	return nil
}
