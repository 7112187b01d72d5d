package healthcmd

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
)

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
			which := units.Count(len(stores[state]), "store")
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
