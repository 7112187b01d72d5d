package cli

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

const (
	// hostAnswerTime is how long a host has for its answer, after its checks.
	hostAnswerTime = 10 * time.Second
	// namedStores is how many further stores the screen names for one condition.
	namedStores = 8
)

// hostStatus is what "keelson status" prints about a host. Scripts read its JSON.
type hostStatus struct {
	Well bool `json:"well"`
	// Error says why the host has not answered.
	Error         string                  `json:"error,omitempty"`
	Machine       string                  `json:"machine"`
	Stores        int                     `json:"stores"`
	Loaded        int                     `json:"loaded"`
	LoadedBytes   int64                   `json:"loaded_bytes"`
	FreeDiskBytes *int64                  `json:"free_disk_bytes,omitempty"`
	Promises      map[string]promiseLines `json:"promises,omitempty"`
	Conditions    []condition.Condition   `json:"conditions"`
	// Backups has the oldest of each kind among the loaded stores. BackedUp counts the others whose continuous backup is complete.
	Backups  []backupStatus `json:"backups,omitempty"`
	BackedUp *int64         `json:"backed_up,omitempty"`

	// report has the promises and the conditions of all stores together, for the screen.
	report storeStatus
}

// askHost returns the status of a host.
func (c *statusCommand) askHost(ctx context.Context, p *command.Program) *hostStatus {
	list, err := checkHost(ctx, &c.client)
	s := &hostStatus{Machine: c.client.HostMachine, Conditions: []condition.Condition{}, Promises: map[string]promiseLines{}}
	if err != nil {
		s.Error = reason.PlainText(err.Error())
		s.report.Error = s.Error
		return s
	}
	s.Stores, s.FreeDiskBytes, s.BackedUp = len(list.Stores), list.Host.FreeDiskBytes, list.Host.BackedUp
	for _, kind := range slices.Sorted(maps.Keys(list.Host.BackupAgeSeconds)) {
		s.Backups = append(s.Backups, backupStatus{Kind: kind, AgeSeconds: new(list.Host.BackupAgeSeconds[kind])})
	}
	answers := map[string]condition.Answer{}
	for _, store := range list.Stores {
		if store.Use.GetLoaded() {
			s.Loaded++
			s.LoadedBytes += store.Use.Bytes
		}
		if len(store.Promises) > 0 {
			answers[store.Name] = health.AnswerOf(store.Promises, "another host is in charge")
			s.Promises[store.Name] = linesOf(answers[store.Name])
		}
	}
	s.Conditions = health.OfHost(list, c.client.ConnectionFlags())
	s.report = storeStatus{Conditions: grouped(s.Conditions), screen: screen{colours: showsColours(p)}}
	if len(answers) > 0 {
		s.report.Promises = linesOf(sumOf(answers))
	}
	s.Well = s.report.Promises.well() && health.Well(s.Conditions)
	s.report.Well = s.Well
	return s
}

func checkHost(ctx context.Context, client *resolve.Client) (*adminpb.StoreListResponse, error) {
	conn, err := client.ConnectHost(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	proveFor := client.SurveyTimeout()
	ctx, cancel := context.WithTimeout(ctx, proveFor+client.SurveyTimeout()+hostAnswerTime)
	defer cancel()
	list, err := adminpb.NewStoresClient(conn).List(ctx, &adminpb.StoreListRequest{
		Applied: true, ProveMs: proveFor.Milliseconds(), CheckMs: client.SurveyTimeout().Milliseconds(),
	})
	if err == nil && list.Host == nil {
		return nil, fmt.Errorf("it %w: use the binary of that release", release.ErrTooOld)
	}
	return list, err
}

// String returns the screen.
func (s *hostStatus) String() string {
	if s.Error != "" {
		return s.report.String()
	}
	var b strings.Builder
	fmt.Fprintf(&b, "The host on %s has loaded %d of %s, with %s.", s.Machine, s.Loaded, human.Count(s.Stores, "store"), display.Bytes(s.LoadedBytes))
	if s.FreeDiskBytes != nil {
		fmt.Fprintf(&b, " Its disk has %s free.", display.Bytes(*s.FreeDiskBytes))
	}
	b.WriteString("\n")
	for _, backup := range s.Backups {
		fmt.Fprintf(&b, "The oldest %s backup of a loaded store is %s old.\n", backup.Kind, human.Roughly(time.Duration(*backup.AgeSeconds)*time.Second))
	}
	if unloaded := s.Stores - s.Loaded; s.BackedUp != nil && unloaded > 0 {
		fmt.Fprintf(&b, "The continuous backup is known to be complete for %d of %s.\n", min(*s.BackedUp, int64(unloaded)), human.Count(unloaded, "unloaded store"))
	}
	return human.Escape(b.String()) + s.report.String()
}

// grouped returns each condition of the stores once, because a thousand stores may have it. Its text names the other stores.
func grouped(all []condition.Condition) (shown []condition.Condition) {
	stores := map[condition.Name][]string{}
	for _, c := range all {
		if c.Store == "" || len(stores[c.Name]) == 0 {
			shown = append(shown, c)
		}
		if c.Store != "" {
			stores[c.Name] = append(stores[c.Name], c.Store)
		}
	}
	for i, c := range shown {
		if names := stores[c.Name]; c.Store != "" && len(names) > 1 {
			shown[i].Text += ". The condition also holds in " + someOf(names[1:])
		}
	}
	return shown
}

func someOf(stores []string) string {
	if more := len(stores) - namedStores; more > 0 {
		stores = append(stores[:namedStores:namedStores], fmt.Sprint(more, " more"))
	}
	return remedy.List(stores)
}

// sumOf returns the weightiest state of each promise, and says for which stores it holds. An idle store must not hide that the others
// keep a promise.
func sumOf(answers map[string]condition.Answer) condition.Answer {
	sum, names := condition.Answer{}, slices.Sorted(maps.Keys(answers))
	for _, p := range condition.Promises {
		stores := map[condition.State][]string{}
		var all []condition.Evidence
		for _, name := range names {
			e := answers[name][p]
			stores[e.State] = append(stores[e.State], name)
			all = append(all, condition.Evidence{State: e.State, Against: e.Against})
		}
		e := condition.Weigh(all...)
		if e.State == condition.NotShown && len(stores[condition.Kept]) > 0 {
			e.State = condition.Kept
		}
		switch which := stores[e.State]; e.State {
		case condition.Kept:
			e.Text = fmt.Sprintf("for %d of %s", len(which), human.Count(len(names), "store"))
		case condition.Broken:
			if len(which) < len(names) {
				e.Text = "That holds only for " + someOf(which)
			}
		default:
			e.Text = answers[which[0]][p].Text
			if len(which) < len(names) {
				e.Text = "for " + someOf(which) + ", " + e.Text
			}
		}
		sum[p] = e
	}
	return sum
}
