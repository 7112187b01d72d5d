package process

import (
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/bugreport"
)

// bugReport returns the service for "keelson status --report".
func (a *assembly) bugReport(o *store.Options) *bugreport.Service {
	flags := func() map[string]any {
		all := map[string]any{}
		for _, s := range a.opts.Settings() {
			all[s.Flag] = s.Value
		}
		return all
	}
	return &bugreport.Service{Flags: flags, Metrics: a.metrics, Hosted: o.Hosted, OwnsProcess: a.host.OwnsProcess}
}
