package kine

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// The status of a server on a Unix socket names no setting that the kine command refuses.
func TestStatusAdvisesSettingsOfKine(t *testing.T) {
	t.Parallel()
	server := spawn(t, link(t), "--endpoint="+kinetest.File(t).Endpoint())
	server.await(ready)
	status := spawn(t, launch.Binary(t, "keelson"), "status", "--endpoints="+server.socket, "-w", "json")
	status.exits(0, `"well":true`)
	text := strings.Join(strings.Fields(status.Output()), " ")
	for _, want := range []string{"Set KEELSON_BACKUP_TO=DESTINATION", "KEELSON_BACKUP_CONTINUOUS=5s"} {
		if !strings.Contains(text, want) {
			t.Errorf("the status lacks %q: %s", want, text)
		}
	}
	if strings.Contains(text, " --") {
		t.Errorf("the status names a flag: %s", text)
	}
}
