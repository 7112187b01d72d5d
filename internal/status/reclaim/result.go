package reclaim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// Result says what a run has done, or what a dry run would do. Scripts read its JSON.
type Result struct {
	// Done is set if there is no problem.
	Done   bool `json:"done"`
	DryRun bool `json:"dry_run"`
	// UpTo is Options.UpTo.
	UpTo int64 `json:"up_to,omitempty"`
	// Compaction is nil if there was none.
	Compaction *Compaction `json:"compaction,omitempty"`
	Databases  []Database  `json:"databases"`
	Disarmed   bool        `json:"disarmed"`
	Notes      []string    `json:"notes,omitempty"`
	Problems   []Problem   `json:"problems"`
}

// Compaction describes the last compaction of a run.
type Compaction struct {
	Revision int64 `json:"revision"`
	// KeptSeconds is the history that it has left to the watchers, at least.
	KeptSeconds int64 `json:"kept_seconds"`
}

// Database is the file of a member, or the database that all servers share.
type Database struct {
	Name        string `json:"name"`
	BytesBefore int64  `json:"bytes_before"`
	Bytes       int64  `json:"bytes"`
	FreedBytes  int64  `json:"freed_bytes"`
	QuotaBytes  int64  `json:"quota_bytes,omitempty"`
}

// Problem is a step that has failed, or a condition that remains.
type Problem struct {
	Condition condition.Name `json:"condition,omitempty"`
	Text      string         `json:"text"`
	// Prefix is set if live keys fill the store. It is quoted if it is not printable.
	Prefix string `json:"prefix,omitempty"`
	// Remedy and Command follow from the plan: see SetPlan.
	Remedy string `json:"remedy"`
	// Command is a line for a shell. It changes nothing.
	Command string      `json:"command,omitempty"`
	Plan    remedy.Plan `json:"plan"`
}

// SetPlan sets the plan, and the released fields.
func (p *Problem) SetPlan(plan remedy.Plan) {
	p.Plan, p.Remedy, p.Command = plan, plan.String(), ""
	for _, s := range slices.Backward(plan.Steps()) {
		if s.Connects && len(s.Words) > 1 && slices.Contains([]string{"status", "size", "top"}, s.Words[1]) {
			p.Command = s.Words.String()
		}
	}
}

func size(bytes int64) string { return humanize.Bytes(uint64(max(bytes, 0))) }

// String returns the result for a terminal.
func (r *Result) String() string {
	lines := []string{r.compactionText()}
	for _, d := range r.Databases {
		takes := size(d.Bytes)
		if d.QuotaBytes > 0 {
			takes += fmt.Sprintf(" of %s (%d%%)", size(d.QuotaBytes), d.Bytes*100/d.QuotaBytes)
		}
		if r.DryRun {
			lines = append(lines, fmt.Sprintf("Would defragment %s, which takes %s.", d.Name, takes))
		} else {
			lines = append(lines, fmt.Sprintf("Freed %s on %s, which now takes %s.", size(d.FreedBytes), d.Name, takes))
		}
	}
	switch {
	case r.Disarmed && r.DryRun:
		lines = append(lines, "Would disarm the alarm NOSPACE, if enough space is free by then.")
	case r.Disarmed:
		lines = append(lines, "Disarmed the alarm NOSPACE.")
	}
	lines = append(lines, r.Notes...)
	for _, p := range r.Problems {
		lines = append(lines, "", strings.ReplaceAll("NOT DONE: "+p.Text+".", ". ", ".\n  "))
		for _, line := range remedy.Decode(p.Plan.Encode(), p.Remedy, nil).Screen("", nil) { // the result may come from a host of a later release
			lines = append(lines, "  "+line)
		}
	}
	return human.Escape(strings.Join(lines, "\n"))
}

func (r *Result) compactionText() string {
	verb, usual := "Compacted", human.Roughly(spared[0])
	if r.DryRun {
		verb = "Would compact"
	}
	switch {
	case r.UpTo > 0 && r.Compaction == nil:
		return verb + " nothing."
	case r.UpTo > 0:
		return fmt.Sprintf("%s up to revision %d. A watcher that is further behind must list again.", verb, r.UpTo)
	case r.Compaction == nil:
		return fmt.Sprintf("%s nothing. Watchers keep the last %s.", verb, usual)
	}
	text := fmt.Sprintf("%s up to revision %d.", verb, r.Compaction.Revision)
	kept, left := time.Duration(r.Compaction.KeptSeconds)*time.Second, "none"
	if kept == spared[0] {
		return fmt.Sprintf("%s Watchers keep the last %s.", text, usual)
	} else if kept > 0 {
		left = "only " + human.Roughly(kept)
	}
	return fmt.Sprintf("%s The history of the last %s was too large, so %s is left.\nA watcher that is further behind must list again.", text, usual, left)
}

// The code below says what a run has left undone, and why.

// notable is the size of old versions that is worth a note.
const notable = 100_000

func (r *run) add(p Problem, plan remedy.Plan) {
	if !slices.ContainsFunc(r.result.Problems, func(other Problem) bool { return other.Text == p.Text }) {
		p.SetPlan(plan.Connected(r.opts.Servers.Flags))
		r.result.Problems = append(r.result.Problems, p)
	}
}

var showStatus = remedy.Do(remedy.Call("see the state of the store", "keelson", "status"))

func (r *run) note(format string, args ...any) {
	r.result.Notes = append(r.result.Notes, fmt.Sprintf(format, args...))
}

func (r *run) fail(step string, err error) {
	// No step counts for the quota, so etcd's error means the disk.
	if errors.Is(rpctypes.Error(err), rpctypes.ErrNoSpace) || reason.DiskFull(err) {
		r.add(Problem{Text: "Could not " + step + ": the disk is full"}, health.Reclaim("", remedy.FreeSpace("the database that is full")))
		return
	}
	r.add(Problem{Text: "Could not " + step + ": " + reason.PlainText(err.Error())}, showStatus)
}

// plan is the dry run. No server can tell the size of the old versions up to a revision, so it gives only a bound.
func (r *run) plan(ctx context.Context) {
	keep := r.steps()[0]
	if revision := r.target(ctx, keep); revision > 0 {
		r.result.Compaction = &Compaction{Revision: revision, KeptSeconds: int64(keep.Seconds())}
	}
	if r.now.space != nil {
		r.note("Old versions take %s, and the live keys %s.", size(r.now.leader().OldBytes), size(r.now.leader().LiveBytes))
	}
	if r.opts.UpTo == 0 && r.now.needsCompaction() {
		r.note("If that is not enough, it would compact the last %s too.", human.Roughly(spared[0]))
	}
	alarmed := len(r.now.alarms(pb.AlarmType_NOSPACE)) > 0
	r.result.Disarmed = alarmed && !r.now.any(func(m member) bool { return !m.roomAt(m.LiveBytes) })
	for _, m := range r.now.databases {
		if alarmed && !m.roomAt(m.LiveBytes) {
			r.add(r.full(m, condition.NoSpace))
			return
		} else if m.nearlyFullAt(m.LiveBytes) {
			r.add(r.full(m, condition.NearlyFull))
			return
		}
	}
}

// judge adds a problem for each condition of space that still holds.
func (r *run) judge() {
	failed := len(r.result.Problems) > 0
	fullestFirst := slices.SortedFunc(slices.Values(r.now.databases), func(a, b member) int {
		return cmp.Compare(b.SizeBytes-b.QuotaBytes, a.SizeBytes-a.QuotaBytes)
	})
	for _, m := range fullestFirst {
		if m.diskFull() && !failed {
			r.add(Problem{Condition: condition.DiskFull, Text: fmt.Sprintf("The disk of %s is still full. The live keys take %s", m.name, size(m.LiveBytes))}, showStatus)
		}
		m.Alarms = r.now.leader().Alarms // a follower may not have applied the disarming yet
		for _, c := range m.conditions(condition.NoSpace, condition.NearlyFull, condition.OldBytes, condition.NoCompaction, condition.FreeSpace) {
			p := Problem{Condition: c.Name, Text: "Afterwards " + c.Text}
			switch {
			case slices.ContainsFunc(r.result.Problems, func(p Problem) bool { return p.Condition == c.Name }):
			case failed:
				r.add(p, nil)
			case r.opts.UpTo > 0:
				r.add(p, health.Reclaim("you can do without the newer history too"))
			case c.Name == condition.NoSpace && !r.result.Disarmed, c.Name == condition.NearlyFull:
				r.add(r.full(m, c.Name))
			case c.Name == condition.FreeSpace && m.SharedDatabase:
				p.Text += ". Postgres returns free space to the disk only if it is at least 16 MB, and no older transaction is open"
				r.add(p, nil)
			default:
				r.add(p, remedy.Do(remedy.Call("find the client that writes the most", "keelson", "top", "--once")))
			}
		}
	}
}

// full says what fills a database in which nothing more can be freed.
func (r *run) full(m member, name condition.Name) (Problem, remedy.Plan) {
	p := Problem{Condition: name, Text: fmt.Sprintf("The store takes %s of its quota of %s", size(m.SizeBytes), size(m.QuotaBytes))}
	if name == condition.NoSpace {
		p.Text += ", so writes still fail"
	}
	rows := r.now.space.GetRows()
	if len(rows) == 0 {
		return p, r.raiseQuota()
	}
	row := slices.MaxFunc(rows, func(a, b *usagepb.SpaceRow) int { return cmp.Compare(a.Amount.GetBytes(), b.Amount.GetBytes()) })
	p.Prefix = human.PrintableName(string(row.Group.GetPrefix()))
	p.Text += fmt.Sprintf(". The live keys take %s, and %s has %s in %s", size(m.LiveBytes), p.Prefix, size(row.Amount.GetBytes()), human.Count(row.Amount.GetKeys(), "key"))
	deleting := health.Reclaim("you can do without some keys", remedy.Call("find the largest prefixes", "keelson", "size"), remedy.DeleteKeys(p.Prefix))
	return p, r.raiseQuota().Or(deleting.Losing("those keys, and the old versions of all keys"))
}

// raiseQuota returns the way that the servers propose, which names their files of settings and their services. It may be nil.
func (r *run) raiseQuota() remedy.Plan {
	const clause = "the store may grow"
	if r.opts.RaiseQuota != nil {
		return health.Reclaim(clause, r.opts.RaiseQuota...)
	}
	for _, c := range health.Join(r.now.overviews...) {
		for _, way := range c.Plan {
			if way.Steps[0].Target == health.QuotaSetting {
				way.If = clause
				return remedy.Plan{way}
			}
		}
	}
	return nil
}

// describe adds the sizes, the members that were left out, and the history that stays.
func (r *run) describe() {
	for _, m := range r.now.databases {
		d := Database{Name: m.name, BytesBefore: m.SizeBytes, Bytes: m.SizeBytes, QuotaBytes: m.QuotaBytes}
		if i := slices.IndexFunc(r.before.databases, func(b member) bool { return b.id() == m.id() || b.SharedDatabase }); i >= 0 {
			d.BytesBefore = r.before.databases[i].SizeBytes
		}
		if !m.SharedDatabase && !slices.Contains(r.shrunk, m.id()) {
			d.Bytes = max(d.Bytes, d.BytesBefore)
		}
		d.FreedBytes = max(d.BytesBefore-d.Bytes, 0)
		r.result.Databases = append(r.result.Databases, d)
	}
	for _, s := range r.now.absent {
		r.add(Problem{Text: fmt.Sprintf("Member %s is left out: %s", s.Name, s.Error)}, showStatus)
	}
	if len(r.now.alarms(pb.AlarmType_CORRUPT)) > 0 {
		r.add(Problem{Condition: condition.Corrupt, Text: "The alarm CORRUPT stays, and its member is left out"}, showStatus)
	}
	for _, m := range r.now.learners {
		r.note("The learner %s cannot be defragmented. It shrinks its file by itself.", human.PrintableName(m.name))
	}
	if r.ageError != nil && r.result.Compaction == nil {
		r.fail("tell which history is old enough to compact", r.ageError)
	} else if r.ageError != nil {
		r.note("The server could not tell the age of its history: %s.", reason.PlainText(r.ageError.Error()))
	}
	r.describeHistory()
}

func (r *run) describeHistory() {
	before, now := r.before.leader(), r.now.leader()
	if now.OldBytes >= notable && !r.opts.DryRun {
		r.note("Old versions still take %s.", size(now.OldBytes))
	}
	switch kept := now.Retained; {
	case kept.GetRetentionMs() > 0:
		r.note("--history-retention keeps %s of compacted history. From 80%% of the quota on, the server deletes the oldest early. "+
			"It does so on a nearly full disk too.", size(kept.GetBytes()))
	case kept.GetBytes() > 0 && now.ContinuousBackup != nil:
		r.note("%s of compacted history stay until the continuous backup has them.", size(kept.GetBytes()))
	}
	if r.passedBackup || r.opts.DryRun && r.now.risksBackup(r.now.ago(0)) && !r.now.uploadsSoon() {
		r.note("The continuous backup is behind, and a store this full does not keep history for it. It may get a gap: see 'keelson backup list'.")
	}
	if len(before.conditions(condition.NoCompaction)) > 0 {
		r.note("Nothing else compacts this store. Give its servers --auto-compaction-retention=1h.")
	}
}
