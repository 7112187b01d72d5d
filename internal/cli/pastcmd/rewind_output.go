package pastcmd

import (
	"cmp"
	"fmt"

	"github.com/keelson-io/keelson/internal/backup/rewind"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
)

// maxListed is the number of keys above which the text has a summary instead of a line for each key.
const maxListed = 200

// rewindOutput is the rewind.Observer that prints the plan and the result, as text or JSON.
type rewindOutput struct {
	program *command.Program
	list    bool // print every key
	meter   func(step string, done, total int64)
	err     error

	groups *rewindGroups
	lines  int      // the number of lines that the plan has
	held   []string // its first maxListed lines
	late   int      // the number of keys that appeared after the plan was made
}

// print prints v as JSON unless it is nil, or the line unless it is empty.
func (o *rewindOutput) print(v any, line string) {
	if json := o.program.WantsJSON(); json && v != nil || !json && line != "" {
		o.err = cmp.Or(o.err, o.program.Result(v, line))
	}
}

func (o *rewindOutput) Progress(step string, done, total int64) { o.meter(step, done, total) }

func (o *rewindOutput) Note(text string) { o.program.Note(text) }

func (o *rewindOutput) Begin(t rewind.Target) {
	moment := fmt.Sprint("revision ", t.Revision)
	if t.UnixMs != 0 {
		moment += ", of " + display.Time(t.UnixMs)
	}
	if t.In != "" {
		moment += ", in the " + t.In
	}
	o.print(nil, fmt.Sprintf("%s as of %s; the current revision is %d", printable.Name(o.groups.prefix), moment, t.Current))
}

// rewindJSON is the format of a key with --json.
type rewindJSON struct {
	What rewind.Action `json:"what"`
	Key  string        `json:"key"`
	// KeyBytes is set if the key is not printable.
	KeyBytes []byte `json:"key_base64,omitempty"`
	// Then and Now are the key's earlier and current mod revisions. 0 means that the key is absent.
	// For a conflict, Then is the mod revision that the transaction expected.
	Then  int64  `json:"then"`
	Now   int64  `json:"now"`
	Time  string `json:"time,omitempty"`
	Bytes int    `json:"bytes"`
	// Terminating is set if the written value has a deletionTimestamp.
	Terminating bool `json:"terminating,omitempty"`
}

func (o *rewindOutput) Step(s *rewind.Step) {
	j := &rewindJSON{What: s.Action, Key: string(s.Key), KeyBytes: printable.BinaryKey(s.Key), Then: s.Then, Now: s.Now, Bytes: s.Size}
	line := fmt.Sprintf("%-13s  %s", s.Action, printable.Name(j.Key))
	if s.Then != 0 {
		j.Time = display.Time(s.UnixMs)
		line += fmt.Sprintf("  (%s of revision %d, %s)", units.Count(j.Bytes, "byte"), j.Then, j.Time)
	}
	if j.Terminating = s.Terminating; s.Terminating {
		line += "  terminating"
	}
	switch s.Action {
	case rewind.AsItWas, rewind.NewerKept:
		line = ""
	case rewind.LeftAlone:
		line += fmt.Sprintf("  its lease %x no longer exists", s.Lease)
	}
	if o.program.WantsJSON() || o.list || line == "" {
		o.print(j, line)
		return
	}
	o.groups.add(j.Key, s.Action)
	if o.lines++; o.lines <= maxListed {
		o.held = append(o.held, line)
	}
}

// endPlan prints the lines that Step has held back, or their summary.
func (o *rewindOutput) endPlan() {
	if o.lines > maxListed {
		o.print(nil, fmt.Sprintf("%s\n--list prints each of these %d keys.", o.groups, o.lines))
		return
	}
	for _, line := range o.held {
		o.print(nil, line)
	}
}

func (o *rewindOutput) Conflict(s *rewind.Step, now int64) {
	j := &rewindJSON{What: "conflict", Key: string(s.Key), KeyBytes: printable.BinaryKey(s.Key), Then: s.Now, Now: now}
	o.print(j, fmt.Sprintf("%-13s  %s  (now at revision %d, expected %d)", j.What, printable.Name(j.Key), now, j.Then))
}

// Appeared reports a missing key that somebody else has created since the plan was made.
func (o *rewindOutput) Appeared(s *rewind.Step, now int64) {
	j := &rewindJSON{What: rewind.NewerKept, Key: string(s.Key), KeyBytes: printable.BinaryKey(s.Key), Then: s.Then, Now: now, Bytes: s.Size}
	line := fmt.Sprintf("%-13s  %s  (somebody created it meanwhile, and it is at revision %d)", j.What, printable.Name(j.Key), now)
	if o.late++; o.late > maxListed && !o.list {
		line = ""
	}
	o.print(j, line)
}

func (o *rewindOutput) summary(plan *rewind.Plan) {
	s := &plan.Summary
	line := fmt.Sprintf("%d created again, %d changed back, %d deleted, %d left alone, %d as they were", s.Created, s.Changed, s.Deleted, s.LeftAlone, s.Same)
	if s.Kept > 0 {
		line += fmt.Sprintf(", %d newer kept", s.Kept)
	}
	switch {
	case s.Keys == 0 && !s.Applied:
		line += "; there is nothing to do"
	case s.Applied && s.Terminating > 0:
		line += fmt.Sprintf("; wrote %s in %s, but Kubernetes will delete %s again: %s",
			units.Count(s.Keys, "key"), units.Count(s.Transactions, "transaction"), units.Count(s.Terminating, "key"), plan.Advice)
	case plan.Futile:
		line += "; Kubernetes would delete all that this brings back: " + plan.Advice
	case s.Applied:
		line += fmt.Sprintf("; done for %s in %s", units.Count(s.Keys, "key"), units.Count(s.Transactions, "transaction"))
	default:
		if s.Terminating > 0 {
			line = fmt.Sprintf("Kubernetes would delete %s again: %s\n%s", units.Count(s.Terminating, "key"), plan.Advice, line)
		}
		line += fmt.Sprintf("; this takes %s. Nothing has been changed yet: %s --apply does it.", units.Count(s.Transactions, "transaction"), s.Flags())
	}
	o.print(s, line)
}
