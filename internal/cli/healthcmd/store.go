package healthcmd

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/top"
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

// unanswered is the status of a store whose servers have all failed with err.
func unanswered(err error) *storeStatus {
	s := emptyStatus()
	s.Error, s.cause = rpctext.Plain(err.Error()), err
	if c := health.NoLeader; errors.Is(err, etcdclient.ErrLoginNeedsLeader) {
		c.Remedy += ". If the store is in Postgres, start Postgres" // only a login would tell
		s.addConditions([]health.Entry{{Name: c.Name, Severity: c.Name.Kind().Severity, Servers: []string{}, Text: c.Text, Remedy: c.Remedy}}, nil)
	}
	return s
}

// newStatus joins the results of top.Options.Overviews. The flags are those with which a remedy reaches the store.
func newStatus(overviews []*usagepb.OverviewResponse, servers []top.Server, flags []string) *storeStatus {
	s, first, entries := emptyStatus(), overviews[0], health.Join(overviews...)
	var silent []string
	for _, server := range servers {
		if server.Error != "" {
			silent = append(silent, string(server.Name))
		}
	}
	s.Promises = linesOf(health.JoinPromises(overviews, entries, silent))
	s.Well = s.Promises.well() && health.Well(entries) && len(overviews) == len(servers)
	s.addConditions(entries, flags)
	for _, server := range servers {
		m := memberStatus{Name: string(server.Name), Endpoint: string(server.Endpoint), Role: roleOf(server.ID, first), Error: string(server.Error)}
		if i := slices.IndexFunc(overviews, func(o *usagepb.OverviewResponse) bool { return o.GetResponder().GetMemberId() == server.ID }); i >= 0 {
			s.describe(&m, overviews[i])
		}
		s.Members = append(s.Members, m)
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

func (s *storeStatus) addConditions(entries []health.Entry, flags []string) {
	for _, e := range entries {
		line := conditionLine{Entry: e}
		line.Plan = e.Plan.Connected(flags)
		if len(e.Command) > 0 {
			line.Line = top.ShellLine(slices.Concat(e.Command, flags))
		}
		s.Conditions = append(s.Conditions, line)
	}
}

func roleOf(member uint64, o *usagepb.OverviewResponse) string {
	if member == 0 { // an endpoint that has not answered
		return "unknown"
	}
	for _, server := range o.Servers {
		switch {
		case server.MemberId != member:
		case server.Learner:
			return "learner"
		case server.Leader:
			return "leader"
		}
	}
	return "voter"
}

func (s *storeStatus) describe(m *memberStatus, o *usagepb.OverviewResponse) {
	m.Revision = o.Revision
	m.QuotaBytes = o.QuotaBytes
	switch {
	case o.SizeError != "":
		s.Well = false
		s.Notes = append(s.Notes, fmt.Sprintf("%s cannot read the size of its database: %s.", m.Name, o.SizeError))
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
		s.Notes = append(s.Notes, m.Name+" runs etcd or an older Keelson, which does not report its disk, damage, backups or certificates.")
	} else if !o.HasConditions {
		s.Notes = append(s.Notes, m.Name+" runs an older Keelson, which does not report its disk, damage or certificates.")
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
