package setupcmd_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// tryServer runs a server until it exits. A server that becomes ready is stopped at once, and exits with 0.
func tryServer(t *testing.T, environ []string, args ...string) output {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	log := &readyLog{ready: stop}
	code := cli.Run(ctx, &command.Program{Args: args, Environ: environ, Stdout: log, Stderr: log})
	return output{code: code, stderr: log.text.String()}
}

type readyLog struct {
	serverLog
	ready func()
}

const readyLine = "ready to serve client requests"

func (l *readyLog) Write(data []byte) (int, error) {
	if strings.Contains(string(data), readyLine) {
		defer l.ready()
	}
	return l.serverLog.Write(data)
}

func TestServerRefusesToDropClientCertificates(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	m := inDir(t, "a")
	m.init().want(t, 0)
	stop := m.serve()
	m.client("put", "greeting", "hello")
	file, data, pki := m.settings+"/keelson.yaml", m.state+"/data", m.state+"/pki"
	settings := read(t, file)
	_, peer := freeAddress(t)
	write(t, file, with(settings, "pki-dir:", "listen-client-urls: http://"+m.address, "listen-peer-urls: http://"+peer))
	m.status().want(t, 1, "restart_unsafe", "without client certificates")
	stop()

	link := filepath.Join(t.TempDir(), "link")
	assert.OK(t, os.Symlink(data, link))
	start := func(dataDir, scheme string, flags ...string) output {
		url := scheme + "://" + m.address
		return tryServer(t, []string{
			"ETCD_NAME=a", "ETCD_DATA_DIR=" + dataDir, "ETCD_LISTEN_CLIENT_URLS=" + url, "ETCD_ADVERTISE_CLIENT_URLS=" + url, "ETCD_LISTEN_PEER_URLS=http://" + peer,
		}, flags...)
	}
	cert, key, ca := "--cert-file="+pki+"/server.crt", "--key-file="+pki+"/machine.key", "--trusted-ca-file="+pki+"/ca.crt"
	for name, run := range map[string]func() output{
		"the package's keelson.env": func() output { return start(data, "http") },
		"a trailing slash":          func() output { return start(data+"/", "http") },
		"a link to the data":        func() output { return start(link, "http") },
		"TLS for anybody":           func() output { return start(data, "https", cert, key) },
		"a self-signed certificate": func() output { return start(data, "https", "--auto-tls") },
		"certificates on no port":   func() output { return start(data, "http", cert, key, ca) },
		"only http in keelson.yaml": func() output {
			edited := write(t, filepath.Join(filepath.Dir(link), "keelson.yaml"), with(settings, "listen-client-urls: http://"+m.address))
			return tryServer(t, nil, "--config-file", edited)
		},
	} {
		t.Log(name)
		m.unchanged(run).want(t, 1, "without client certificates", pki, "ETCD_CONFIG_FILE")
	}

	start(data, "https", cert, key, ca).want(t, 0, readyLine)

	// A server on Postgres, or one that has lost its data, would begin an empty store there.
	assert.OK(t, os.Rename(data, data+".away"))
	start(data, "http").want(t, 1, "without client certificates")
	assert.OK(t, os.Rename(data+".away", data))

	assert.OK(t, os.Rename(pki, pki+".unused"))
	start(data, "http").want(t, 0, readyLine)
}
