package healthcmd

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// storeStatus is what "keelson status" prints about a store. Scripts read its JSON. A number is left out if it is unknown.
type storeStatus struct {
	Well bool `json:"well"`
	// Error says why no server has answered.
	Error      string          `json:"error,omitempty"`
	Promises   promiseLines    `json:"promises"`
	Members    []memberStatus  `json:"members"`
	Keys       *int64          `json:"keys,omitempty"`
	Backups    []backupStatus  `json:"backups"`
	Conditions []conditionLine `json:"conditions"`
	Notes      []string        `json:"notes,omitempty"`
	cause      error           // of Error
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

type conditionLine struct {
	health.Entry
	// Line is the remedy for a shell.
	Line string `json:"command,omitempty"`
}

func emptyStatus() *storeStatus {
	return &storeStatus{Members: []memberStatus{}, Backups: []backupStatus{}, Conditions: []conditionLine{}}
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
	s.Error, s.cause = rpctext.Plain(err.Error()), err
	known := slices.ContainsFunc(s.Conditions, func(c conditionLine) bool { return c.Name == condition.NoLeader })
	if errors.Is(err, etcdclient.ErrLoginNeedsLeader) && !known { // only a login would tell more
		e := health.Entry{Name: condition.NoLeader, Severity: condition.Critical, Servers: []string{}, Text: "the server has no leader, so logins and writes fail", Whole: true}
		e.SetPlan(remedy.Do(remedy.Run("see the cause", "keelson", "status", "--local").On(remedy.AllServers)))
		s.addConditions([]health.Entry{e}, nil)
		s.Promises = linesOf(condition.Unanswered("").Despite([]condition.Condition{{Name: e.Name}}))
	}
}

func (s *storeStatus) addConditions(entries []health.Entry, flags []string) {
	for _, e := range entries {
		line := conditionLine{Entry: e}
		line.Plan = e.Plan.Connected(flags)
		if len(e.Command) > 0 {
			line.Line = remedy.Words(slices.Concat(e.Command, flags)).String()
		}
		s.Conditions = append(s.Conditions, line)
	}
}

func (s *storeStatus) addMachine(m *picture.Machine) {
	line := memberStatus{Name: m.Name, Endpoint: m.Endpoint, Role: string(m.Role), Error: m.Error, shown: string(m.Role)}
	if m.Self != nil {
		line.Addresses = m.Self.Addresses
	}
	switch state := m.State(); {
	case state == picture.Answers:
		s.describe(&line, m.Overview)
	case m.Role == picture.Spare:
		s.Notes = append(s.Notes, m.Name+" is a spare. It has no vote and no data, and gets both when the cluster needs another voter.")
	case m.Self != nil && m.Self.Waits != "":
		line.shown = string(picture.Waiting)
	case state == picture.Down:
		line.shown, line.Error = "down", cmp.Or(m.Error, "the server is down")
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
		s.Notes = append(s.Notes, fmt.Sprintf("%s has --sync=relaxed, and syncs heartbeats and events within %v. The disk and any continuous backup are %d s behind.",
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
		age := max(o.GetResponder().GetNowUnixMs()-last, 0) / time.Second.Milliseconds()
		if last > 0 && (b.AgeSeconds == nil || age < *b.AgeSeconds) {
			b.AgeSeconds = &age
		}
	}
	s.Backups = append(s.Backups, b)
}
