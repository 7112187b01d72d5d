package kine

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func TestReword(t *testing.T) {
	for advice, want := range map[string]string{
		"Start it with --backup-continuous 5s and --backup-to. See the manual": "Start it with KEELSON_BACKUP_CONTINUOUS=5s and KEELSON_BACKUP_TO. See the manual",
		"delete some or raise --quota-backend-bytes":                           "delete some or raise KEELSON_QUOTA_BACKEND_BYTES",
		"Compact the store now, and set --auto-compaction-retention":           "Compact the store now, and set --compact-interval",
		"the right --advertise-client-urls and --listen-client-urls. If":       "the right --listen-address. If",
		"remove --witness and KEELSON_WITNESS, or run keelson as a server":     "remove KEELSON_WITNESS, or run keelson as a server",
		"read the files for --cert-file, --key-file, --trusted-ca-file":        "read the files for --server-cert-file, --server-key-file, --trusted-ca-file",
		"--backup-store=a names a store in /a--backup-to":                      "KEELSON_BACKUP_STORE=a names a store in /a--backup-to",
		"With --sync=relaxed, or a client's --endpoints":                       "With --sync=relaxed, or a client's --endpoints",

		// The flags of another command stay.
		"Run: keelson restore --data-dir=/d --backup-store=a. Start with --backup-store=a":  "Run: keelson restore --data-dir=/d --backup-store=a. Start with KEELSON_BACKUP_STORE=a",
		"Run keelson status, or keelson restore --data-dir=/d. keelson check --data-dir=/d": "Run keelson status, or keelson restore --data-dir=/d. keelson check --data-dir=/d",
		`with "keelson restore --data-dir=/d"`:                                              `with "keelson restore --data-dir=/d"`,
		"run keelson repair with this --data-dir, or start once with --force-new-cluster":   "run keelson repair with this --data-dir, or start once with KEELSON_FORCE_NEW_CLUSTER",
	} {
		assert.Equal(t, reword(advice), want)
		assert.Equal(t, reword(want), want) // the log has plans, which are spelled already
	}
}

// The command must take whatever the advice names in place of a flag of the server.
func TestAdviceNamesSettingsOfKine(t *testing.T) {
	var without []string
	for _, name := range config.FlagNames() {
		setting := reword("--" + name)
		if flag, isFlag := strings.CutPrefix(setting, "--"); isFlag {
			if newCommandLine().set.Lookup(flag) == nil {
				without = append(without, flag)
			}
		} else if in, _ := (Config{}).input([]string{setting + "=x"}); len(in.Environ) != 1 {
			t.Errorf("the advice for --%s names %s, which the command ignores", name, setting)
		}
	}
	assert.Equal(t, strings.Join(without, " "), "wal-dir log-outputs") // kine has nothing like these, so no advice can ask to change them
}

func TestRewordedStartAndLog(t *testing.T) {
	t.Parallel()
	p := Program{Environ: []string{"KEELSON_BACKUP_CONTINUOUS=5s"}, Stderr: io.Discard}
	err := p.Run(await.Context(t), []string{"--endpoint", kinetest.File(t).Endpoint(), "--listen-address=unix://" + shortdir.New(t) + "/s", "--metrics-bind-address=0"})
	assert.Fails(t, err, "KEELSON_BACKUP_TO")
	assert.Equal(t, errors.Is(rewordedError{io.EOF}, io.EOF), true)

	log := new(testlog.Log)
	newCommandLine().newLogger(log).Warn("less history is kept than --history-retention asks for")
	assert.OK(t, log.Has("than KEELSON_HISTORY_RETENTION asks"))
}
