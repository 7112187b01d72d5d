package migrate

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// A table that Keelson has taken over is out of date. After a drop it must not pass for an empty store.
func TestSourceWasTakenOver(t *testing.T) {
	d := kinetest.File(t)
	d.Fill(t, 3)
	table := takeover.Options{File: d.File, Logger: quiet()}
	_, err := takeover.Run(await.Context(t), table)
	assert.OK(t, err)
	o, lost := toSnapshot(t, Place{Kind: Kine, Dialect: kinetable.SQLite, Where: d.File}), ""
	o.DryRun, o.Plan = true, func(p Plan) { lost = strings.Join(p.Lost, "; ") }
	_, err = Run(await.Context(t), o)
	assert.OK(t, err)
	assert.Equal(t, strings.Contains(lost, "lacks all later writes"), true)
	assert.OK(t, takeover.Drop(await.Context(t), table))
	_, err = Run(await.Context(t), o)
	assert.Fails(t, err, "keelson kine drop")
}
