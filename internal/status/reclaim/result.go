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
		if s.Connects && len(s.Words) > 1 && (slices.Contains([]string{"status", "size", "top"}, s.Words[1]) || slices.Contains(s.Words, "--dry-run")) {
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

// maxDepth limits the search for the prefix that fills a store.
const maxDepth = 4

// notable is the size of old versions that is worth a note.
const notable = 100_000

func (r *run) add(p Problem, plan remedy.Plan) {
	if !slices.ContainsFunc(r.result.Problems, func(other Problem) bool { return other.Text == p.Text }) {
		p.SetPlan(plan.Map(r.connected))
		r.result.Problems = append(r.result.Problems, p)
	}
}

// connected returns the step with a command that reaches the same store. The flags precede the arguments, which may follow "--".
func (r *run) connected(s remedy.Step) remedy.Step {
	if s.Connects {
		s.Words = slices.Concat(s.Words[:2], r.opts.Servers.Flags, s.Words[2:])
	}
	return s
}

// byDeleting returns the way that gives up keys. find shows what is under the prefix.
func byDeleting(find remedy.Step, prefix string) remedy.Plan {
	return health.Reclaim("you can do without some keys", find, remedy.DeleteKeys(prefix)).Losing("those keys, and the old versions of all keys")
}

var showSizes = remedy.Call("find the largest prefixes", "keelson", "size")

func (r *run) note(format string, args ...any) {
	r.result.Notes = append(r.result.Notes, fmt.Sprintf(format, args...))
}

func (r *run) fail(step string, err error) {
	// No step counts for the quota, so etcd's error means the disk.
	if errors.Is(rpctypes.Error(err), rpctypes.ErrNoSpace) || reason.DiskFull(err) {
		r.add(Problem{Text: "Could not " + step + ": the disk is full"}, health.Reclaim("", remedy.FreeSpace("the database that is full")))
		return
	}
	r.add(Problem{Text: "Could not " + step + ": " + reason.PlainText(err.Error())},
		health.Reclaim("", remedy.Call("find the cause", "keelson", "status"), remedy.Correct("that cause")))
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
			r.add(r.full(ctx, m, condition.NoSpace))
			return
		} else if m.nearlyFullAt(m.LiveBytes) {
			r.add(r.full(ctx, m, condition.NearlyFull))
			return
		}
	}
}

// judge adds a problem for each condition of space that still holds.
func (r *run) judge(ctx context.Context) {
	failed := len(r.result.Problems) > 0
	fullestFirst := slices.SortedFunc(slices.Values(r.now.databases), func(a, b member) int {
		return cmp.Compare(b.SizeBytes-b.QuotaBytes, a.SizeBytes-a.QuotaBytes)
	})
	for _, m := range fullestFirst {
		if m.diskFull() && !failed {
			free := remedy.FreeSpace(remedy.DataDirectory).On(m.name)
			if m.SharedDatabase {
				free = remedy.FreeSpace(remedy.Database)
			}
			r.add(Problem{Condition: condition.DiskFull, Text: fmt.Sprintf("The disk of %s is still full. The live keys take %s", m.name, size(m.LiveBytes))},
				health.Reclaim("", free).Or(byDeleting(showSizes, "those prefixes")))
		}
		m.Alarms = r.now.leader().Alarms // a follower may not have applied the disarming yet
		for _, c := range m.conditions(condition.NoSpace, condition.NearlyFull, condition.OldBytes, condition.NoCompaction, condition.FreeSpace) {
			p := Problem{Condition: c.Name, Text: "Afterwards " + c.Text}
			switch {
			case slices.ContainsFunc(r.result.Problems, func(p Problem) bool { return p.Condition == c.Name }):
			case failed:
				r.add(p, health.Reclaim("", remedy.Follow("the failure above")))
			case r.opts.UpTo > 0:
				r.add(p, health.Reclaim("you can do without the newer history too"))
			case c.Name == condition.NoSpace && !r.result.Disarmed, c.Name == condition.NearlyFull:
				r.add(r.full(ctx, m, c.Name))
			case c.Name == condition.FreeSpace && m.SharedDatabase:
				r.add(p, remedy.Do(remedy.Wait("Postgres has reused that space").
					Noting("It returns the space to the disk only if it is at least 16 MB, and no older transaction is open")))
			default:
				r.add(p, health.Reclaim("", remedy.Call("find the client that writes the most", "keelson", "top", "--once"), remedy.Throttle("that client")))
			}
		}
	}
}

// full says what fills a database in which nothing more can be freed.
func (r *run) full(ctx context.Context, m member, name condition.Name) (Problem, remedy.Plan) {
	p := Problem{Condition: name, Text: fmt.Sprintf("The store takes %s of its quota of %s", size(m.SizeBytes), size(m.QuotaBytes))}
	if name == condition.NoSpace {
		p.Text += ", so writes still fail"
	}
	raise := health.Reclaim("the store may grow", r.raiseQuota(m)...)
	if m.SharedDatabase && m.LiveBytes < m.SizeBytes/2 {
		end := health.Reclaim("other programs have old transactions in Postgres", remedy.StopOther("those transactions").Noting("They keep deleted rows"))
		return p, end.Or(raise).Or(byDeleting(showSizes, "those prefixes"))
	}
	row := r.largest(ctx)
	if row == nil {
		return p, raise.Or(byDeleting(showSizes, "those prefixes"))
	}
	prefix := string(row.Group.GetPrefix())
	p.Prefix = human.PrintableName(prefix)
	p.Text += fmt.Sprintf(". The live keys take %s, and %s has %s in %s", size(m.LiveBytes), p.Prefix, size(row.Amount.GetBytes()), human.Count(row.Amount.GetKeys(), "key"))
	words := []string{"keelson", "del", "--dry-run"}
	if row.Group.GetKind() != usagepb.KeyGroup_KIND_KEY {
		words = append(words, "--prefix")
	}
	if strings.HasPrefix(prefix, "-") {
		words = append(words, "--")
	}
	find := remedy.Call("look at the largest group", append(words, prefix)...).Noting("Without --dry-run, that command deletes all of those keys")
	if find.Words.String() == "" {
		find = showSizes
	}
	return p, raise.Or(byDeleting(find, p.Prefix))
}

// raiseQuota prefers the steps in the server's own plan, which name its file of settings and its service.
func (r *run) raiseQuota(m member) []remedy.Step {
	if r.opts.RaiseQuota != nil {
		return r.opts.RaiseQuota
	}
	var largest int64
	for _, other := range r.now.databases {
		largest = max(largest, other.QuotaBytes, other.SizeBytes)
	}
	set := remedy.Set("quota-backend-bytes", "").On(remedy.AllServers)
	steps := []remedy.Step{set, remedy.Restart().On(remedy.AllServers)}
	for _, e := range health.Join(m.OverviewResponse) {
		all := e.Plan.Steps()
		i := slices.IndexFunc(all, func(s remedy.Step) bool { return s.Action == set.Action && s.Target == set.Target })
		if i >= 0 && i+1 < len(all) && all[i+1].Action == remedy.ActionRestart {
			steps = all[i : i+2]
		}
	}
	steps[0].Value = fmt.Sprint(2 * largest) // another member may have a larger quota, which must not be lowered
	return steps
}

// largest returns the group with the most live bytes, or nil. It narrows the group while one part has most of it.
func (r *run) largest(ctx context.Context) (found *usagepb.SpaceRow) {
	space := r.now.space
	for depth := 0; depth < maxDepth && len(space.GetRows()) > 0; depth++ {
		row := slices.MaxFunc(space.Rows, func(a, b *usagepb.SpaceRow) int { return cmp.Compare(a.Amount.GetBytes(), b.Amount.GetBytes()) })
		if row.Amount.GetBytes() <= found.GetAmount().GetBytes()/2 {
			break
		}
		if found = row; row.Group.GetKind() == usagepb.KeyGroup_KIND_KEY {
			break
		}
		var err error
		if space, err = r.count(ctx, r.now.leader(), row.Group.GetPrefix()); err != nil {
			break // the wider group is an answer too
		}
		found = &usagepb.SpaceRow{Group: row.Group, Amount: space.Total} // a row may leave out keys that a deletion would take
	}
	return found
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
		r.add(Problem{Text: fmt.Sprintf("Member %s is left out: %s", s.Name, s.Error)},
			health.Reclaim("it is stopped", remedy.Start().On(string(s.Name))).
				Or(health.Reclaim("it runs", remedy.Correct("this command's --endpoints").Noting("They need that member's address"))))
	}
	if len(r.now.alarms(pb.AlarmType_CORRUPT)) > 0 {
		r.add(Problem{Condition: condition.Corrupt, Text: "The alarm CORRUPT stays, and its member is left out"},
			remedy.Do(remedy.Call("see how to replace that member", "keelson", "status")))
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
