package browser

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// TestBrowserCommand opens the pages that the command writes for a real server.
func TestBrowserCommand(t *testing.T) {
	server := launch.Run(t, launch.Options{})
	keelson := func(arguments ...string) {
		t.Helper()
		if output, err := exec.CommandContext(t.Context(), server.Binary, append(arguments, "--endpoints="+server.Endpoint)...).CombinedOutput(); err != nil {
			t.Fatalf("keelson %q: %v\n%s", arguments, err, output)
		}
	}
	page := func() []byte {
		t.Helper()
		path := filepath.Join(t.TempDir(), "top.html")
		keelson("top", "--html", path)
		content, err := os.ReadFile(path)
		assert.OK(t, err)
		return content
	}
	c := startChromium(t)
	c.show(t, wide, page())
	checkText(t, c, "There are no keys.")

	const value = "confidential"
	keys := []top.Name{`/registry/pods/shop/"><img src=x onerror=alert(1)>`, "/registry/pods/shop/\xff\x1b[2J"}
	for i := range 3 {
		for _, key := range keys {
			keelson("put", string(key), fmt.Sprintf(`{"password": "%s-%d"}`, value, i))
		}
	}
	content := page()
	c.show(t, wide, content)
	checkText(t, c, "Full in", keys[0].String(), keys[1].String())
	if bytes.Contains(content, []byte(value)) {
		t.Errorf("the page has a value:\n%s", content)
	}
}
