package migrate

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/migrate/kine"
	kt "github.com/keelson-io/keelson/test/kinetest"
)

// A table that Keelson has taken over is out of date. After a drop it must not pass for an empty store.
func TestSourceWasTakenOver(t *testing.T) {
	d := kt.File(t)
	d.Fill(t, 3)
	table := takeover.Options{File: d.File, Logger: quiet()}
	_, err := takeover.Run(kt.Context(t), table)
	kt.OK(t, err)
	o, lost := toSnapshot(t, Place{Kind: Kine, Dialect: kine.SQLite, Where: d.File}), ""
	o.DryRun, o.Plan = true, func(p Plan) { lost = strings.Join(p.Lost, "; ") }
	_, err = Run(kt.Context(t), o)
	kt.OK(t, err)
	kt.Equal(t, strings.Contains(lost, "lacks all later writes"), true)
	kt.OK(t, takeover.Drop(kt.Context(t), table))
	_, err = Run(kt.Context(t), o)
	kt.Fails(t, err, "keelson kine drop")
}
