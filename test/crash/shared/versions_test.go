//go:build released

package shared

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var released = flag.String("released", "", "the binary of the previous release: make test-versions builds it")

// roll upgrades the servers one by one under load, and checks the history. It kills the first one, and stops the others.
func roll(t *testing.T, deployed *deployment) {
	current := launch.Binary(t, "keelson")
	var upgrades []fault
	for i, p := range deployed.servers {
		upgrades = append(upgrades, fault{"the upgrade of " + p.Name, func(ctx context.Context, _ *drill) error {
			end := p.Stop
			if i == 0 {
				end = p.Kill
			}
			err := end()
			p.Binary = current
			return errors.Join(err, p.Start(ctx))
		}})
	}
	run(t, deployed, *seed, upgrades)
}

func TestVersionsRollCluster(t *testing.T) {
	roll(t, &deployment{servers: launch.RunCluster(t, 3, launch.Options{Binary: *released})})
}

func TestVersionsRollPair(t *testing.T) {
	pair, witness := launch.PrepareCluster(t, 2, launch.Options{Binary: *released, NoInitialCluster: true}), t.TempDir()
	for _, p := range pair {
		p.Flags = []string{"--peers=" + launch.Peers(pair...), "--witness=" + witness}
	}
	assert.OK(t, launch.StartAll(t.Context(), pair...))
	assert.OK(t, pair[0].AwaitLog(await.Context(t), ": either member can"))
	roll(t, &deployment{servers: pair})
}

func TestVersionsRollOnPostgres(t *testing.T) {
	d := &deployment{database: pg.Run(t, pg.Options{})}
	for i := range 3 {
		d.servers = append(d.servers, launch.Run(t, launch.Options{
			Binary: *released, Name: fmt.Sprint("s", i), Flags: []string{"--datastore=" + d.database.URL(database)},
		}))
	}
	roll(t, d)
}
