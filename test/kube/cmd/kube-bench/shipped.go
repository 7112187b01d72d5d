package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
)

func (o options) backupFlags() []string {
	if o.backup == 0 {
		return nil
	}
	return []string{"--backup-continuous=" + o.backup.String(), "--backup-to=" + filepath.Join(o.dir, "backup")}
}

// shipped stops the control plane, and returns the bytes that it has written and the bytes that the server has uploaded.
func shipped(ctx context.Context, c *cluster.Cluster, server *launch.Server) (figures, error) {
	c.Stop()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	written, err := writtenBytes(ctx, server.URL())
	if err != nil {
		return nil, err
	}
	var found map[string]float64
	err = await.Poll(ctx, "the last upload", func(ctx context.Context) (err error) {
		if found, err = backupMetrics(ctx, server.URL()); err == nil && found["unsafe_seconds"] > 0 {
			err = errors.New("some writes are not safe yet")
		}
		return err
	})
	uploaded := func(kind string) float64 { return found[`uploaded_bytes_total{kind="`+kind+`"}`] }
	if err == nil && uploaded("log") == 0 {
		err = errors.New("the server has uploaded no log")
	}
	return figures{"written": float64(written), "log": uploaded("log"), "all": uploaded("log") + uploaded("base") + uploaded("merge")}, err
}

// writtenBytes adds up the keys and values of all changes. It needs the whole history, which kube-apiserver keeps for ten minutes.
func writtenBytes(ctx context.Context, endpoint string) (sum int, err error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	if err != nil {
		return 0, err
	}
	defer client.Close()
	now, err := client.Get(ctx, "none")
	if err != nil {
		return 0, err
	}
	for resp := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := resp.Err(); err != nil {
			return 0, fmt.Errorf("read the history: %w", err)
		}
		var last int64
		for _, e := range resp.Events {
			sum, last = sum+len(e.Kv.Key)+len(e.Kv.Value), e.Kv.ModRevision
		}
		if last >= now.Header.Revision {
			return sum, nil
		}
	}
	return 0, fmt.Errorf("read the history: %w", ctx.Err())
}

// backupMetrics returns the metrics of continuous backup, without their common prefix.
func backupMetrics(ctx context.Context, endpoint string) (map[string]float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}
	found := map[string]float64{}
	for line := range strings.Lines(string(text)) {
		if rest, ok := strings.CutPrefix(strings.TrimSpace(line), "keelson_backup_continuous_"); ok {
			name, value, _ := strings.Cut(rest, " ")
			if found[name], err = strconv.ParseFloat(value, 64); err != nil {
				return nil, err
			}
		}
	}
	return found, nil
}
