package server

import (
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestEditsThatOnlyARestartCanTest(t *testing.T) {
	for want, edit := range map[string]func(*config.Options){
		"":                  func(o *config.Options) { o.MaxRequestBytes, o.MaxTxnOps = 1<<23, 1000 },
		"max-request-bytes": func(o *config.Options) { o.MaxRequestBytes = 10 },
		"max-txn-ops":       func(o *config.Options) { o.MaxTxnOps = 1 },
		"backup-store":      func(o *config.Options) { o.BackupStore = "0123456789abcdef" },
	} {
		p := settingsProof{running: config.Default()}
		p.running.ConfigFile = "keelson.yaml"
		next := p.running
		edit(&next)
		assert.Equal(t, p.untestable(&next), want)
	}
}
