package cli

import (
	"context"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestNoWriteIsAcknowledgedIntoDeletedFiles(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for _, lost := range []string{"", "data", "wal", "data/member/keelson.db"} {
		t.Run(lost, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			o, _, err := config.Load(config.Input{Args: []string{"--data-dir=" + dir + "/data", "--wal-dir=" + dir + "/wal",
				"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1"}})
			assert.OK(t, err)
			address := nt.Begin(t, o).Ready(t).Address()
			c := nt.ClientAs(t, "", address)
			etcdtest.Create(t, c, "before", "v")
			lost, aside := filepath.Join(dir, lost), filepath.Join(t.TempDir(), "aside")
			assert.OK(t, os.Rename(lost, aside))
			_, err = c.Put(await.Context(t), "after", "v")
			assert.Equal(t, err != nil, true)
			await.Until(t, "/readyz to fail", func() bool {
				answer := nt.Must[*http.Response](t)(http.Get("http://" + address + "/readyz"))
				defer answer.Body.Close()
				return answer.StatusCode == http.StatusServiceUnavailable
			})
			mustRun(t, nil, "snapshot save "+t.TempDir()+"/db --endpoints "+address)

			assert.OK(t, errors.Join(os.RemoveAll(lost), os.Rename(aside, lost)))
			await.Success(t, "a write", func(ctx context.Context) error {
				_, err := c.Put(ctx, "again", "v")
				return err
			})
		})
	}
}
