package host

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// The remedies for damage depend on values that pass through the file of the findings, and through a store's overview.
func TestRemediesForDamage(t *testing.T) {
	stored := func(c condition.Condition) string {
		c.Name = condition.DamagedValue
		return string(nt.Must[[]byte](t)(json.Marshal(newFinding([]condition.Condition{c}, 0))))
	}
	older := func(remedy string) string {
		return `{"conditions": [{"name": "damaged_value", "remedy": "` + remedy + `"}]}`
	}
	const (
		noCopy   = "use keelson store heal red --from BACKUP. Otherwise ask the store's customer"
		commands = "use keelson store heal red, or keelson store reclaim red --up-to 7"
	)
	intercept := newFixture(t).forCustomer("red")
	for _, c := range []struct{ file, provider, customer string }{
		{stored(condition.Condition{Remedy: "any words", Template: "any words", Reason: reason.NoSoundCopy}), noCopy, "write the key again"},
		{stored(condition.Condition{Remedy: "any words", Template: "use {heal}, or {reclaim} --up-to 7"}), commands, askProvider},
		{older("The last resort is keelson del, and the value is then lost for good"), noCopy, "write the key again"},
		{older("use keelson backup heal, or keelson reclaim --up-to 7"), commands, askProvider},
	} {
		var f finding
		if err := json.Unmarshal([]byte(c.file), &f); err != nil {
			t.Fatal(err)
		}
		if got := forProvider(&catalog.Store{Name: "red"}, f.conditions()[0]).Remedy; !strings.Contains(got, c.provider) {
			t.Errorf("%s: the provider reads %q", c.file, got)
		}
		o := &usagepb.OverviewResponse{Conditions: health.Messages(f.conditions())}
		nt.Must[any](t)(intercept(t.Context(), nil, nil, func(context.Context, any) (any, error) { return o, nil }))
		if got := o.Conditions[0].Remedy; !strings.Contains(got, c.customer) {
			t.Errorf("%s: the customer reads %q", c.file, got)
		}
	}
}
