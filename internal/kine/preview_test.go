package kine

import (
	"io"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

// marksQuery selects what Keelson has noted in kine's database.
func marksQuery(d kinetest.Database) string {
	if d.File == "" {
		return "SELECT revision FROM keelson_takeover"
	}
	return "SELECT * FROM keelson_file"
}

func TestPreviewsAndJSON(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		prints := func(args, want string) {
			t.Helper()
			var out strings.Builder
			p := Program{Stdout: &out, Stderr: io.Discard, Environ: []string{"KINE_W=x", "KINE_ENDPOINT=" + d.Endpoint()}}
			if err := p.Run(await.Context(t), strings.Fields(args)); err != nil || !strings.Contains(out.String(), want) {
				t.Fatalf("%s: got %q and error %v, want %q", args, &out, err, want)
			}
		}
		d.Fill(t, 3)
		assert.Fails(t, command(t, d, "drop", "--dry-run"), "has not taken over")
		assert.Fails(t, command(t, d, "accept", "--dry-run"), "is missing")
		assert.Fails(t, command(t, d, "release", "-w", "yaml"), "simple or json")
		_, _, stop := serve(t, "--endpoint", d.Endpoint())
		stop()
		state := func() string { return d.Rows(t) + d.Query(t, marksQuery(d)) }
		before := state()
		for _, word := range []string{"release", "drop", "drop --yes", "accept"} {
			prints(word+" --dry-run", "\nNothing was changed.\n")
			prints(word+" --dry-run --json", `{"changed":false`)
			assert.Equal(t, state(), before)
		}
		prints("accept -w json", `{"changed":true}`)
		prints("release --write-out=json", `{"changed":true,`)
		prints("release -w json", `{"changed":false,`)
	})
}
