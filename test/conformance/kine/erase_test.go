package kine

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

const secret, public = "<SECRET>", "<public>"

// filesWith returns the names of the files below dir that have the text.
func filesWith(t *testing.T, dir, text string) string {
	t.Helper()
	var names []string
	assert.OK(t, filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(path)
		if bytes.Contains(data, []byte(text)) {
			names = append(names, e.Name())
		}
		return err
	}))
	return strings.Join(names, " ")
}

// writeSecrets creates secrets of many sizes, which share their pages with other keys. It returns the revision.
func writeSecrets(t *testing.T, c *clientv3.Client, generation string) (last int64) {
	for i := range 60 {
		etcdtest.Create(t, c, fmt.Sprint("/r/secrets/", generation, i), strings.Repeat(secret, 1+i*i/2))
		last = etcdtest.Create(t, c, fmt.Sprint("/r/public/", generation, i), strings.Repeat(public, 1+i*7))
	}
	return last
}

// eraseSecrets follows the manual. It overwrites one secret, and deletes the others.
func eraseSecrets(t *testing.T, c *clientv3.Client, endpoint string) *process {
	_, err := c.Delete(await.Context(t), "/r/secrets/", clientv3.WithPrefix())
	assert.OK(t, err)
	etcdtest.Create(t, c, "/r/rotated", secret)
	return keelsonCommand(t, "reclaim", "--endpoints="+endpoint, fmt.Sprint("--up-to=", change(t, c, clientv3.OpPut("/r/rotated", public))))
}

func TestReclaimErasesValues(t *testing.T) {
	t.Parallel()
	for _, sync := range []string{"--sync=strict", "--sync=relaxed"} {
		t.Run("keelson kine "+sync, func(t *testing.T) {
			m := newMachine(t)
			dir := filepath.Dir(string(m.file))
			kine := m.kine()
			writeSecrets(t, kine.client(), "kine")
			kine.stop()
			keelson := m.keelson(sync)
			c := keelson.client()
			m.file.AwaitCopy(t, statedb.VacuumInto, writeSecrets(t, c, "keelson"))
			eraseSecrets(t, c, keelson.socket).exits(0, "")
			assert.Equal(t, filesWith(t, dir, secret), "")
			assert.Equal(t, filesWith(t, dir, public), "state.db keelson.db")

			want := values(t, c)
			keelson.awaitHealthy()
			keelson.stop()
			assert.Equal(t, filesWith(t, dir, secret), "")
			assert.Equal(t, values(t, m.kine().client()), want)
		})
	}
	t.Run("keelson", func(t *testing.T) {
		dir := t.TempDir()
		server := launch.Run(t, launch.Options{Dir: dir})
		c := etcdtest.Client(t, clientv3.Config{Endpoints: []string{server.URL()}})
		writeSecrets(t, c, "")
		eraseSecrets(t, c, server.URL()).exits(0, "")
		assert.Equal(t, filesWith(t, dir, secret), "")
		assert.Equal(t, filesWith(t, dir, public), "keelson.db")
	})
}

func TestReclaimReportsAReaderThatKeepsValues(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	c := keelson.client()
	m.file.AwaitCopy(t, statedb.VacuumInto, writeSecrets(t, c, ""))
	stopReader := m.file.Follow(t)
	eraseSecrets(t, c, keelson.socket).exits(1, "may still have deleted values: another program is reading it")
	stopReader()
	keelsonCommand(t, "reclaim", "--endpoints="+keelson.socket).exits(0, "")
	assert.Equal(t, filesWith(t, filepath.Dir(string(m.file)), secret), "")
}

func TestFileShrinksAndForgetsByItself(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	c := m.keelson().client()
	etcdtest.Create(t, c, "/r/small", strings.Repeat(secret, 2000))
	var last int64
	for i := range 8 {
		last = etcdtest.Create(t, c, fmt.Sprint("/r/large/", i), strings.Repeat(public, 1<<16))
	}
	m.file.AwaitCopy(t, statedb.VacuumInto, last)
	awaitFile := func(what string, holds func(data []byte) bool) {
		await.Success(t, what, func(context.Context) error {
			data, err := os.ReadFile(string(m.file))
			if err == nil && !holds(data) {
				err = fmt.Errorf("the file has %d bytes", len(data))
			}
			return err
		})
	}
	awaitFile("the secret in the file", func(data []byte) bool { return bytes.Contains(data, []byte(secret)) })
	change(t, c, clientv3.OpDelete("/r/small"))
	awaitFile("a file without the secret", func(data []byte) bool { return !bytes.Contains(data, []byte(secret)) })
	_, err := c.Delete(await.Context(t), "/r/large/", clientv3.WithPrefix())
	assert.OK(t, err)
	awaitFile("a small file", func(data []byte) bool { return len(data) < 100_000 })
}
