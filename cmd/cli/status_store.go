package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// storeStatus is what "keelson status" prints about a store. Scripts read its JSON. A number is left out if it is unknown.
type storeStatus struct {
	Well bool `json:"well"`
	// Error says why no server has answered.
	Error      string                `json:"error,omitempty"`
	Promises   promiseLines          `json:"promises"`
	Members    []memberStatus        `json:"members"`
	Keys       *int64                `json:"keys,omitempty"`
	Backups    []backupStatus        `json:"backups"`
	Conditions []condition.Condition `json:"conditions"`
	Notes      []string              `json:"notes,omitempty"`
	cause      error                 // of Error
	doubts     []string
	screen     screen
}

type memberStatus struct {
	Name     string `json:"name"`
	Endpoint string `json:"endpoint"`
	Role     string `json:"role"`
	// Error says why the member has not answered.
	Error         string `json:"error,omitempty"`
	Revision      int64  `json:"revision,omitempty"`
	Bytes         *int64 `json:"bytes,omitempty"`
	QuotaBytes    int64  `json:"quota_bytes,omitempty"`
	FreeDiskBytes *int64 `json:"free_disk_bytes,omitempty"`
	// UnsyncedSeconds is set only with --sync=relaxed.
	UnsyncedSeconds *int64 `json:"unsynced_seconds,omitempty"`
	// Leaving is set while the machine's eviction waits. Addresses are its own.
	Leaving   bool     `json:"leaving,omitempty"`
	Addresses []string `json:"addresses,omitempty"`

	shown string // the role on the screen
}

type backupStatus struct {
	Kind       string `json:"kind"`
	AgeSeconds *int64 `json:"age_seconds,omitempty"`
}

func emptyStatus() *storeStatus {
	return &storeStatus{Members: []memberStatus{}, Backups: []backupStatus{}, Conditions: []condition.Condition{}}
}

// newStatus judges a picture. The flags are those with which a remedy reaches the store.
func newStatus(p *picture.Picture, flags []string) *storeStatus {
	s, verdict, overviews := emptyStatus(), p.Judge(), p.Overviews
	s.Well, s.Promises, s.Notes, s.doubts = verdict.Well, linesOf(verdict.Promises), verdict.Notes, verdict.Doubts
	s.screen.now = p.Now
	if len(p.Machines) == 1 {
		s.screen.here = p.Machines[0].Name
	}
	s.addConditions(verdict.Findings, flags)
	for _, m := range p.Machines {
		s.addMachine(m)
	}
	if slices.ContainsFunc(overviews, func(o *usagepb.OverviewResponse) bool { return o.GetResponder().GetRestricted() }) {
		s.Notes = append(s.Notes, "Only a user with the role root sees sizes, backups and remedies.")
		return s
	}
	if i := slices.IndexFunc(overviews, func(o *usagepb.OverviewResponse) bool { return !health.FromEtcdAPI(o) }); i >= 0 {
		s.Keys = new(overviews[i].Keys)
	}
	s.addBackup("continuous", overviews, (*usagepb.OverviewResponse).GetContinuousBackup)
	s.addBackup("scheduled", overviews, (*usagepb.OverviewResponse).GetScheduledBackup)
	return s
}

// addSilence notes why no server has answered.
func (s *storeStatus) addSilence(err error) {
	s.Well = false
	s.Error, s.cause = reason.PlainText(err.Error()), err
	known := slices.ContainsFunc(s.Conditions, func(c condition.Condition) bool { return c.Name == condition.NoLeader })
	if errors.Is(err, etcdclient.ErrLoginNeedsLeader) && !known { // only a login would tell more
		c := condition.Condition{
			Name: condition.NoLeader, Text: "the server has no leader, so logins and writes fail", Whole: true,
			Plan: remedy.Do(remedy.Run("see the cause", "keelson", "status", "--local").On(remedy.AllServers)),
		}
		s.addConditions([]condition.Condition{c}, nil)
		s.Promises = linesOf(condition.Unanswered("").Despite([]condition.Condition{c}))
	}
}

func (s *storeStatus) addConditions(all []condition.Condition, flags []string) {
	for _, c := range all {
		c.Servers = append([]string{}, c.Servers...) // the JSON always has that list
		s.Conditions = append(s.Conditions, c.Connected(flags))
	}
}

func (s *storeStatus) addMachine(m *picture.Machine) {
	line := memberStatus{Name: m.Name, Endpoint: m.Endpoint, Role: string(m.Role), Error: m.Error, shown: string(m.Role)}
	if m.Self != nil {
		line.Addresses = m.Self.Addresses
	}
	switch {
	case m.Overview != nil:
		s.describe(&line, m.Overview)
	case m.Role == picture.Spare:
		s.Notes = append(s.Notes, m.Name+" is a spare. It has no vote and no data, and gets both when the cluster needs another voter.")
	case m.Self != nil && m.Self.Waits != "":
		line.shown = string(picture.Waiting)
	case m.Self != nil && m.State() == picture.Runs:
		line.shown, line.Error = "running", cmp.Or(m.Error, "the server runs, but has not responded to this command")
	case m.Stopped != nil:
		line.shown, line.Error = "stopped", "the server is not running"
	default:
		line.shown, line.Error = "no answer", cmp.Or(m.Error, "the server has not responded")
	}
	if line.Leaving = m.Leaving(); line.Leaving {
		line.shown += ", leaving"
	}
	s.Members = append(s.Members, line)
}

func (s *storeStatus) describe(m *memberStatus, o *usagepb.OverviewResponse) {
	m.Revision = o.Revision
	m.QuotaBytes = o.QuotaBytes
	switch {
	case o.SizeError != "":
		s.Well = false
		s.doubts = append(s.doubts, fmt.Sprintf("%s cannot read the size of its database: %s", m.Name, o.SizeError))
		s.Notes = append(s.Notes, s.doubts[len(s.doubts)-1]+".")
	case !o.GetResponder().GetRestricted():
		m.Bytes = new(o.SizeBytes)
	}
	if o.Disk != nil {
		m.FreeDiskBytes = new(o.Disk.FreeBytes)
	}
	if mode := o.SyncMode; mode.GetIntervalMs() > 0 {
		m.UnsyncedSeconds = new(mode.UnsyncedMs / 1000)
		s.Notes = append(s.Notes, fmt.Sprintf("%s has --sync=relaxed, and syncs heartbeats and events within %v. Its disk is %d s behind.",
			m.Name, time.Duration(mode.IntervalMs)*time.Millisecond, *m.UnsyncedSeconds))
	}
	if until := o.SyncMode.GetStrictUntil(); until != "" {
		s.Notes = append(s.Notes, fmt.Sprintf("%s syncs every write until %s. Only then does --sync=relaxed take effect.", m.Name, until))
	}
	if health.FromEtcdAPI(o) {
		s.Notes = append(s.Notes, m.Name+" runs etcd or a release of Keelson before 0.6, so its disk, damage, backups and certificates are not checked.")
	}
}

// addBackup adds a kind of backup if a server is configured for it. Only one server makes it at a time, so the newest counts.
func (s *storeStatus) addBackup(kind string, overviews []*usagepb.OverviewResponse, of func(*usagepb.OverviewResponse) *usagepb.BackupState) {
	if !slices.ContainsFunc(overviews, func(o *usagepb.OverviewResponse) bool { return of(o) != nil }) {
		return
	}
	b := backupStatus{Kind: kind}
	for _, o := range overviews {
		last := of(o).GetLastUnixMs()
		// No backup has the relaxed writes that the disk lacks.
		age := max(o.GetResponder().GetNowUnixMs()-last, o.GetSyncMode().GetUnsyncedMs(), 0) / time.Second.Milliseconds()
		if last > 0 && (b.AgeSeconds == nil || age < *b.AgeSeconds) {
			b.AgeSeconds = &age
		}
	}
	s.Backups = append(s.Backups, b)
}

// promiseLine is the state of one promise. Scripts read its JSON.
type promiseLine struct {
	Name  condition.Promise `json:"name"`
	State condition.State   `json:"state"`
	// Text says more about the state. Conditions explain a broken promise.
	Text       string           `json:"text,omitempty"`
	Conditions []condition.Name `json:"conditions,omitempty"`
	// LagSeconds and Oldest are the newest and the oldest moment that can be restored.
	LagSeconds *int64    `json:"lag_seconds,omitempty"`
	Oldest     time.Time `json:"oldest,omitzero"`
}

type promiseLines []promiseLine

func linesOf(answer condition.Answer) (all promiseLines) {
	for _, p := range condition.Promises {
		e := answer[p]
		line := promiseLine{Name: p, State: e.State, Text: e.Text}
		for _, c := range e.Against {
			line.Conditions = append(line.Conditions, c.Name)
		}
		if e.Reach != nil {
			line.LagSeconds = new(int64((e.Reach.Lag + time.Second - 1) / time.Second)) // a promise is rounded up
			line.Oldest = e.Reach.Oldest.Add(time.Second - 1).Truncate(time.Second)     // a restore to that time must work
		}
		all = append(all, line)
	}
	return all
}

func (all promiseLines) well() bool {
	return !slices.ContainsFunc(all, func(p promiseLine) bool { return !p.State.Well() })
}

// wording has the label of each promise, and the words for kept and for broken.
var wording = map[condition.Promise]struct{ label, kept, broken string }{
	condition.Serves:   {"Serving", "yes", "no"},
	condition.Restart:  {"Restart", "safe", "not safe"},
	condition.Failover: {"Failover", "ready", "not ready"},
	condition.Restore:  {"Backup", "good", "at risk"},
}

func row(p condition.Promise, finding string) string {
	return fmt.Sprintf("%-*s %s\n", len("Failover:"), wording[p].label+":", finding)
}

func wordsFor(p condition.Promise, s condition.State) string {
	switch s {
	case condition.Kept:
		return wording[p].kept
	case condition.Broken:
		return wording[p].broken
	}
	return strings.ReplaceAll(string(s), "_", " ")
}

func aside(text string) string {
	if text == "" {
		return ""
	}
	return " (" + text + ")"
}

// finding returns the words for the state, and what follows them.
func (p promiseLine) finding(now time.Time) (state, detail string) {
	state = wordsFor(p.Name, p.State)
	switch {
	case len(p.Conditions) > 0:
		var names []string
		for _, name := range p.Conditions {
			names = append(names, string(name))
		}
		return state, strings.TrimSuffix(aside(strings.Join(names, ", "))+". "+p.Text, ". ")
	case p.LagSeconds != nil:
		return p.reach(now)
	case p.State == condition.Kept && p.Text != "":
		return state, ", " + p.Text
	case p.State == condition.Kept && p.Name == condition.Failover:
		return state, ". Any one machine may fail"
	}
	return state, aside(p.Text)
}

// reach says how new the backup is, and how far back it goes.
func (p promiseLine) reach(now time.Time) (state, detail string) {
	state = "up to date"
	if *p.LagSeconds > 0 {
		state = human.Roughly(time.Duration(*p.LagSeconds)*time.Second) + " behind"
	}
	if p.Oldest.Year() > 1 {
		layout := time.DateTime
		if p.Oldest.In(now.Location()).Format(time.DateOnly) == now.Format(time.DateOnly) {
			layout = time.TimeOnly
		}
		detail = ". You can restore back to " + p.Oldest.In(now.Location()).Format(layout)
	}
	return state, detail
}

// textWidth is the most columns of a sentence. A command stays on one line, so that it can be pasted.
const textWidth = 96

// screen says how a status is shown. The zero value has no colours, and names every machine.
type screen struct {
	colours bool
	// here is the name of the only machine, or "".
	here string
	// now is zero for the real time.
	now time.Time
}

// showsColours reports whether the output is a terminal whose user wants colours.
func showsColours(p *command.Program) bool {
	return command.IsTerminal(p.Stdout) && p.Getenv("NO_COLOR") == "" && p.Getenv("TERM") != "dumb"
}

// colour is a parameter of the terminal's sequence for graphics.
type colour string

const red, green, yellow, plainLine colour = "1;31", "32", "33", ""

var (
	severityColours = map[condition.Severity]colour{condition.Critical: red, condition.Warning: yellow}
	stateColours    = map[condition.State]colour{condition.Kept: green, condition.Broken: red, condition.NotKnown: yellow}
)

// paint escapes a text, and gives it a colour.
func (s screen) paint(c colour, text string) string {
	if text = human.Escape(text); !s.colours || c == plainLine {
		return text
	}
	return "\x1b[" + string(c) + "m" + text + "\x1b[0m"
}

func (s screen) time() time.Time { return cmp.Or(s.now, time.Now()) }

func wrap(text string) []string { return display.Wrap(text, textWidth) }

// String returns the screen. The verdict comes last, where the eye is.
func (s *storeStatus) String() string {
	var head strings.Builder
	if len(s.Members) > 0 {
		s.writeMembers(&head)
	}
	if s.Error != "" && slices.ContainsFunc(s.Members, func(m memberStatus) bool { return m.Revision > 0 }) {
		fmt.Fprintf(&head, "\nThe command has asked with this machine's key, because its request as a client has failed:\n%s\n", s.Error)
	} else if s.Error != "" {
		fmt.Fprintf(&head, "No server has answered this command:\n%s\n", s.Error)
	}
	if s.Keys != nil {
		fmt.Fprintf(&head, "\nThe store has %s.%s\n", human.Count(*s.Keys, "key"), s.scheduledBackup())
	}
	var b strings.Builder
	b.WriteString(human.Escape(head.String()) + "\n")
	for _, p := range s.Promises {
		state, detail := p.finding(s.screen.time())
		b.WriteString(row(p.Name, s.screen.paint(stateColours[p.State], state)+human.Escape(detail)))
	}
	for _, c := range s.Conditions {
		b.WriteString("\n" + s.screen.condition(c, s.reporters(c)))
	}
	b.WriteString("\n")
	for _, note := range s.Notes {
		if !slices.Contains(s.doubts, strings.TrimSuffix(note, ".")) { // the verdict has those
			b.WriteString(human.Escape(note) + "\n")
		}
	}
	return b.String() + s.verdict()
}

func (s *storeStatus) writeMembers(w io.Writer) {
	table := display.NewTable(w, "MEMBER", "ROLE", "REVISION", "SIZE", "FREE DISK", "ENDPOINT")
	for _, m := range s.Members {
		revision, size, free := "-", "-", "-"
		if m.Revision > 0 {
			revision = fmt.Sprint(m.Revision)
		}
		if m.Bytes != nil {
			size = display.Bytes(*m.Bytes)
		}
		if m.Bytes != nil && m.QuotaBytes > 0 {
			size += fmt.Sprintf(" of %s (%d%%)", display.Bytes(m.QuotaBytes), *m.Bytes*100/m.QuotaBytes)
		}
		if m.FreeDiskBytes != nil {
			free = display.Bytes(*m.FreeDiskBytes)
		}
		fmt.Fprintln(table, human.PrintableList([]string{m.Name, m.shown, revision, size, free, cmp.Or(m.Endpoint, "-")}, "\t"))
	}
	_ = table.Flush() // it writes to memory
}

// scheduledBackup returns a space and a sentence, or "". The promise has the figure of the only backup, or of the continuous one.
func (s *storeStatus) scheduledBackup() string {
	i := slices.IndexFunc(s.Backups, func(b backupStatus) bool { return b.Kind == "scheduled" })
	if i < 0 || len(s.Backups) == 1 || s.Backups[i].AgeSeconds == nil {
		return ""
	}
	return fmt.Sprintf(" The newest scheduled snapshot is %s old.", human.Roughly(time.Duration(*s.Backups[i].AgeSeconds)*time.Second))
}

// reporters returns the words that say where a condition holds, or "" if that is clear.
func (s *storeStatus) reporters(c condition.Condition) string {
	if c.Store != "" {
		return " in the store " + c.Store
	}
	everywhere := c.Name.Kind().OfStore && !slices.ContainsFunc(s.Members, func(m memberStatus) bool { return m.Revision > 0 && !slices.Contains(c.Servers, m.Name) })
	if len(s.Members) < 2 || c.Whole || everywhere || len(c.Servers) == 0 {
		return ""
	}
	return " on " + remedy.List(c.Servers)
}

// condition returns the paragraph of a condition. where follows its severity.
func (s screen) condition(c condition.Condition, where string) string {
	label, detail := remedy.Capital(string(c.Severity())), string(c.Name)
	if !c.Since.IsZero() && c.Severity() != condition.Advice && !c.Whole {
		detail += ", since " + picture.Moment(c.Since, s.time())
	}
	lines := display.Wrap(where+": "+c.Text+" ("+detail+")", textWidth-len(label)-len(" "))
	if where != "" {
		lines[0] = " " + lines[0]
	}
	lines = append(lines, c.Screen(s.here, wrap)...)
	return s.paint(severityColours[c.Severity()], label) + human.Escape(strings.Join(lines, "\n  ")) + "\n"
}

func (s *storeStatus) verdict() string {
	if s.Well {
		return s.screen.paint(green, "All is well.")
	}
	var names []string
	for _, c := range s.Conditions {
		if c.Severity() != condition.Advice && !slices.Contains(names, string(c.Name)) {
			names = append(names, string(c.Name))
		}
	}
	reasons := s.doubts
	if len(names) > 0 {
		var others string
		for _, doubt := range reasons {
			others += strings.Join(wrap(doubt+"."), "\n") + "\n"
		}
		return human.Escape(others) + s.screen.paint(red, "Not well") + human.Escape(": "+strings.Join(names, ", ")+".")
	}
	for _, p := range s.Promises {
		if len(s.doubts) == 0 && !p.State.Well() && p.Text != "" && !slices.Contains(reasons, p.Text) {
			reasons = append(reasons, p.Text)
		}
	}
	why := cmp.Or(strings.Join(reasons, "; "), "no server has answered")
	return s.screen.paint(yellow, "Not known to be well") + human.Escape(": "+strings.TrimSuffix(why, ".")+".")
}
