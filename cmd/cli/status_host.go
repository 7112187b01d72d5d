package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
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
	Error         string              `json:"error,omitempty"`
	Machine       string              `json:"machine"`
	Stores        int                 `json:"stores"`
	Loaded        int                 `json:"loaded"`
	LoadedBytes   int64               `json:"loaded_bytes"`
	FreeDiskBytes *int64              `json:"free_disk_bytes,omitempty"`
	Promises      hostPromises        `json:"promises,omitempty"`
	Conditions    []top.HostCondition `json:"conditions"`
	// Backups has the oldest of each kind among the loaded stores. BackedUp counts the others whose continuous backup is complete.
	Backups  []backupStatus `json:"backups,omitempty"`
	BackedUp *int64         `json:"backed_up,omitempty"`
}

// askHost returns the status of a host.
func (c *statusCommand) askHost(ctx context.Context) *hostStatus {
	client := &c.client
	list, err := checkHost(ctx, client)
	if err != nil {
		return &hostStatus{Error: reason.PlainText(err.Error()), Machine: client.HostMachine, Conditions: []top.HostCondition{}}
	}
	s := &hostStatus{Machine: client.HostMachine, Stores: len(list.Stores), Conditions: top.HostConditions(list, client.ConnectionFlags())}
	for _, store := range list.Stores {
		if store.Use.GetLoaded() {
			s.Loaded++
			s.LoadedBytes += store.Use.Bytes
		}
	}
	s.FreeDiskBytes = list.Host.FreeDiskBytes
	s.BackedUp = list.Host.BackedUp
	for _, kind := range slices.Sorted(maps.Keys(list.Host.BackupAgeSeconds)) {
		age := list.Host.BackupAgeSeconds[kind]
		s.Backups = append(s.Backups, backupStatus{Kind: kind, AgeSeconds: &age})
	}
	s.Promises = promisesOf(list.Stores)
	s.Well = s.Promises.well() && !slices.ContainsFunc(s.Conditions, func(c top.HostCondition) bool { return c.Severity != condition.Advice })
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

// String returns the screen. A condition that many stores have stands once.
func (s *hostStatus) String() string {
	var b strings.Builder
	if s.Error != "" {
		b.WriteString("The host has not reported its state:\n" + s.Error)
	} else {
		fmt.Fprintf(&b, "The host on %s has loaded %d of %s, with %s.", s.Machine, s.Loaded, human.Count(s.Stores, "store"), display.Bytes(s.LoadedBytes))
	}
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
	if len(s.Promises) > 0 {
		b.WriteString("\n" + s.Promises.String())
	}
	sum := storeStatus{Well: s.Well}
	for _, group := range grouped(s.Conditions) {
		c := group[0]
		line := condition.Condition{Name: c.Name, Since: c.Since, Text: c.Text, Plan: c.Plan}
		sum.Conditions = append(sum.Conditions, line)
		where := ""
		if c.Store != "" {
			where = " in the store " + c.Store
		}
		b.WriteString("\n" + sum.screen.condition(line, where))
		b.WriteString(alsoIn(group[1:]))
	}
	b.WriteString("\n")
	return human.Escape(b.String() + sum.verdict())
}

// grouped puts the stores' conditions of one name together.
func grouped(all []top.HostCondition) (groups [][]top.HostCondition) {
	for _, c := range all {
		i := slices.IndexFunc(groups, func(g []top.HostCondition) bool { return g[0].Name == c.Name && g[0].Store != "" && c.Store != "" })
		if i < 0 {
			groups = append(groups, []top.HostCondition{c})
		} else {
			groups[i] = append(groups[i], c)
		}
	}
	return groups
}

func alsoIn(others []top.HostCondition) string {
	if len(others) == 0 {
		return ""
	}
	var names []string
	for _, c := range others {
		names = append(names, c.Store)
	}
	return "  Also in " + someOf(names) + ". -w json has each.\n"
}

func someOf(stores []string) string {
	text := strings.Join(stores[:min(len(stores), namedStores)], ", ")
	if more := len(stores) - namedStores; more > 0 {
		text += fmt.Sprintf(", and %d more", more)
	}
	return text
}

// hostPromises has the promises of each store, by its name.
type hostPromises map[string]promiseLines

func promisesOf(stores []*adminpb.StoreInfo) hostPromises {
	all := hostPromises{}
	for _, store := range stores {
		answer := condition.Answer{}
		for _, m := range store.Promises {
			e := health.EvidenceOf(m)
			if e.State == "" {
				e = condition.Evidence{State: condition.NotShown, Text: "another host is in charge"}
			}
			answer[condition.Promise(m.Name)] = e
		}
		if len(answer) > 0 {
			all[store.Name] = linesOf(answer)
		}
	}
	return all
}

func (all hostPromises) well() bool {
	return promiseLines(slices.Concat(slices.Collect(maps.Values(all))...)).well()
}

// String returns a line for each promise. It names the stores that are not well, and counts the others.
func (all hostPromises) String() string {
	var b strings.Builder
	for i, promise := range condition.Promises {
		stores, texts := map[condition.State][]string{}, map[condition.State]string{}
		for _, name := range slices.Sorted(maps.Keys(all)) {
			line := all[name][i]
			stores[line.State] = append(stores[line.State], name)
			texts[line.State] = cmp.Or(texts[line.State], line.Text)
		}
		var parts []string
		for _, state := range condition.States {
			which := human.Count(len(stores[state]), "store")
			if !state.Well() {
				which = someOf(stores[state])
			}
			if len(stores[state]) > 0 {
				parts = append(parts, fmt.Sprintf("%s for %s%s", wordsFor(promise, state), which, aside(texts[state])))
			}
		}
		b.WriteString(row(promise, strings.Join(parts, "; ")))
	}
	return b.String()
}
