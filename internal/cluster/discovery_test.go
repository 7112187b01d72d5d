package cluster

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

// The check function refuses registered members that share a name or a URL.
func TestCheck(t *testing.T) {
	o, _, err := config.Load(config.Input{Args: strings.Fields(
		"--name=a --initial-advertise-peer-urls=http://127.0.0.1:1,http://127.0.0.1:2 --discovery-endpoints=127.0.0.1:9 --discovery-token=t")})
	if err != nil {
		t.Fatal(err)
	}
	const own = "a=http://127.0.0.1:2,a=http://127.0.0.1:1"
	for list, says := range map[string]string{
		own + ",b=http://127.0.0.1:3": "",
		own + ",b=http://127.0.0.1:1": "has duplicate url",
		own + ",a=http://127.0.0.1:3": `has another member with the name "a"`,
		own + ",b=ftp://127.0.0.1:3":  "URL scheme must be http",
	} {
		err := check(&o.Founding, list)
		if (err == nil) != (says == "") || err != nil && !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v, want %q", list, err, says)
		}
	}
}
