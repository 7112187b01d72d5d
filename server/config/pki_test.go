package config

import (
	"strings"
	"testing"
)

// The URLs of a flag are sorted, so one with http always comes first.
func TestPKIDirNeedsAnyClientURLWithTLS(t *testing.T) {
	for urls, works := range map[string]bool{"https://10.0.0.1:2379,http://10.0.0.1:2381": true, "http://10.0.0.1:2381": false} {
		_, _, err := Load(Input{Args: []string{
			"--name=a", "--pki-dir=/pki", "--initial-advertise-peer-urls=https://10.0.0.1:2380", "--listen-client-urls=" + urls, "--advertise-client-urls=" + urls,
		}})
		if works && err != nil || !works && (err == nil || !strings.Contains(err.Error(), "https among --advertise-client-urls")) {
			t.Errorf("%s: got the error %v", urls, err)
		}
	}
}
