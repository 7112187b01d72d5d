package host

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// Each finding passes through its file. The provider then gets the host's commands, and the customer gets nothing of the host.
func TestPlansOfFindings(t *testing.T) {
	stored := func(name condition.Name, why reason.Reason, plan remedy.Plan) string {
		c := condition.Condition{Name: name, Reason: why, Plan: plan}
		return string(nt.Must[[]byte](t)(json.Marshal(finding{Conditions: []condition.Condition{c}})))
	}
	const damaged, failing = condition.DamagedValue, condition.StorageFailing
	heal := remedy.Call("x", "keelson", "backup", "heal", "--from=/secret")
	reclaim := remedy.Call("x", "keelson", "reclaim", "--up-to=7")
	del := remedy.Call("delete it", "keelson", "del", "k")
	f := newFixture(t)
	intercept := f.forCustomer("red")
	for _, c := range []struct{ file, provider, customer string }{
		{stored(damaged, "", remedy.Do(heal).OrIf("y", reclaim)), "keelson store heal red --from=/secret", "Tell " + theProvider},
		{stored(damaged, "", remedy.Do(reclaim).OrIf("y", heal)), "keelson store reclaim red --up-to=7", "keelson reclaim --up-to=7"},
		{stored(damaged, "", remedy.Do(heal).OrIf("y", del)), "customer to delete it: keelson del k", "keelson del k"},
		{stored(failing, reason.OnlyCopy, remedy.Do(remedy.PutBack("/secret"))), "customer to save a snapshot", "Tell " + theProvider},
		{stored(failing, "", remedy.Do(remedy.Call("save it", "keelson", "snapshot", "save", "/secret"))), "customer to save it", "Tell " + theProvider},
		{stored(condition.Fenced, "", remedy.Do(remedy.Stop())), "keelson store suspend red", "Tell " + theProvider},
		{stored(condition.NoSpace, "", remedy.Do(remedy.Set("secret", "1"))), "keelson store set red --quota=SIZE", "keelson reclaim"},
		{stored(damaged, "", remedy.Quote("heal it from /secret", heal.Words)), "/secret", "Tell " + theProvider},
	} {
		var found finding
		if err := json.Unmarshal([]byte(c.file), &found); err != nil {
			t.Fatal(err)
		}
		red := provider{&catalog.Entry{Name: "red"}, f.Host}
		if got := red.translate(found.Conditions[0]).Plan.String(); !strings.Contains(got, c.provider) {
			t.Errorf("%s: the provider reads %q", c.file, got)
		}
		o := &usagepb.OverviewResponse{Conditions: health.Messages(found.Conditions)}
		nt.Must[any](t)(intercept(t.Context(), nil, nil, func(context.Context, any) (any, error) { return o, nil }))
		if got := health.Join(&usagepb.OverviewResponse{HasConditions: true, Conditions: o.Conditions})[0].Plan.String(); !strings.Contains(got, c.customer) {
			t.Errorf("%s: the customer reads %q", c.file, got)
		}
		if got := o.String(); strings.Contains(got, "secret") {
			t.Errorf("%s: the customer gets %s", c.file, got)
		}
	}
}
