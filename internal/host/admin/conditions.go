package admin

import (
	"maps"
	"slices"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Health is what a host knows about itself.
type Health struct {
	Conditions []condition.Condition
	// FreeDisk is in bytes. It is nil if it is unknown, as on Postgres.
	FreeDisk *int64
	// BackupAges and BackedUp are those of adminpb.HostInfo.
	BackupAges map[string]int64
	BackedUp   *int64
}

// Command returns the words of "keelson store VERB STORE", for a remedy.
func Command(verb, store string, flags ...string) []string {
	return append([]string{"keelson", "store", verb, store}, flags...)
}

// Call returns a step that runs such a command.
func Call(purpose, verb, store string, flags ...string) remedy.Step {
	return remedy.Call(purpose, Command(verb, store, flags...)...)
}

// ServerFiles returns flags for a remedy. The names have the store, so that a pasted command cannot take another store's files.
func ServerFiles(store string) []string {
	return []string{"--server-cert-file=new-" + store + ".crt", "--server-key-file=new-" + store + ".key"}
}

// conditionsOf returns the conditions of an entry and of this host, each name once. The entry may be newer than the host's.
func conditionsOf(e *catalog.Entry, here Stats) []condition.Condition {
	list := Conditions(e)
	for _, c := range here.Conditions {
		if i := slices.IndexFunc(list, func(o condition.Condition) bool { return o.Name == c.Name }); i >= 0 {
			list[i].Since = c.Since
		} else {
			list = append(list, c)
		}
	}
	return list
}

// setConditions keeps advice apart, because scripts take each condition for a fault.
func setConditions(info *adminpb.StoreInfo, all []condition.Condition) {
	info.Conditions = nil
	for _, m := range shownConditions(info.Name, all) {
		if m.Severity == string(condition.Advice) {
			info.Advice = append(info.Advice, m)
		} else {
			info.Conditions = append(info.Conditions, m)
		}
	}
}

func shownConditions(store string, all []condition.Condition) (list []*adminpb.StoreCondition) {
	for _, c := range all {
		action, command := c.Released()
		list = append(list, &adminpb.StoreCondition{
			Store: valid(store), Name: string(c.Name), Severity: string(c.Name.Kind().Severity), Since: max(c.Since.Unix(), 0),
			Text: valid(c.Text), Remedy: valid(c.Plan.String()), Action: valid(action), Command: validAll(command), Plan: c.Plan.Encode(),
		})
	}
	return list
}

func (s *Service) hostInfo(all *catalog.Listing, stats map[string]Stats) *adminpb.HostInfo {
	health := s.host.Health()
	info := &adminpb.HostInfo{
		Conditions: shownConditions("", health.Conditions), FreeDiskBytes: health.FreeDisk, BackupAgeSeconds: health.BackupAges, BackedUp: health.BackedUp,
	}
	for _, name := range slices.Sorted(maps.Keys(stats)) {
		if e := all.Stores[name]; e == nil || tombstone(e) {
			info.Conditions = append(info.Conditions, shownConditions(name, stats[name].Conditions)...)
		}
	}
	return info
}
