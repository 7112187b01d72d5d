package host

import (
	"maps"
	"regexp"
	"slices"

	"github.com/keelson-io/keelson/internal/admin"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/node/process"
)

// ownConditions returns the conditions that this host finds whether or not a store is loaded, by the store's name.
func (h *Host) ownConditions() map[string][]condition.Condition {
	h.mu.Lock()
	defer h.mu.Unlock()
	all, stores := map[string][]condition.Condition{}, h.Listing().Stores
	for name, c := range h.saver.conditions() {
		all[name] = append(all[name], c)
	}
	for location, d := range h.debts {
		if e := stores[d.name]; d.failed && e != nil && e.Location == location && !e.Held() {
			all[d.name] = append(all[d.name], backupBehind())
		}
	}
	return all
}

// withConditions adds ownConditions to the result of Stats.
func (h *Host) withConditions(all map[string]admin.Stats) map[string]admin.Stats {
	for name, list := range h.ownConditions() {
		s, known := all[name]
		s.Idle, s.Conditions = !known, append(s.Conditions, list...)
		s.BackupFailing = s.BackupFailing || hasCondition(list, condition.BackupBehind)
		all[name] = s
	}
	return all
}

func hasCondition(list []condition.Condition, name condition.Name) bool {
	return slices.ContainsFunc(list, func(c condition.Condition) bool { return c.Name == name })
}

// storeCommand matches a command in a remedy, up to its closing quote.
var storeCommand = regexp.MustCompile(`"keelson store [^"]*`)

// logConditions keeps a list for each store that has conditions. The lists log when a condition begins, lasts and ends.
func (h *Host) logConditions(lists map[string]*condition.List) {
	all := h.ownConditions()
	for name, e := range h.Listing().Stores {
		if recorded := admin.Conditions(e); len(recorded) > 0 {
			all[name] = append(all[name], recorded...)
		}
	}
	for name, holding := range all {
		if lists[name] == nil {
			lists[name] = condition.NewList(h.logger.With("store", name))
		}
		for _, c := range holding {
			c.Remedy = storeCommand.ReplaceAllStringFunc(c.Remedy, func(command string) string { return command + " " + process.AdminFlag(h.opts) })
			lists[name].Set(c)
		}
	}
	maps.DeleteFunc(lists, func(name string, list *condition.List) bool {
		for _, c := range list.All() {
			if !hasCondition(all[name], c.Name) {
				list.Clear(c.Name)
			}
		}
		return len(all[name]) == 0
	})
}
