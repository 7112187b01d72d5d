package embed_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// An embedded server sends eager progress too. Only a notification has the watch's own ID, and the periodic ones begin after ten minutes.
func TestEagerProgress(t *testing.T) {
	srv, err := embed.Start(t.Context(), embed.Config{Memory: true, Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	defer srv.Close()
	client, err := clientv3.New(srv.ClientConfig())
	assert.OK(t, err)
	defer client.Close()
	assert.OK(t, await.Poll(await.Context(t), "a notification", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, time.Second) // on a busy machine the put can come too late
		defer cancel()
		stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx)
		if err != nil {
			return err
		}
		err = errors.Join(
			stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("idle"), ProgressNotify: true}}}),
			stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: new(pb.WatchProgressRequest)}}))
		for err == nil {
			var r *pb.WatchResponse
			switch r, err = stream.Recv(); {
			case err != nil, r.Created:
			case r.WatchId == clientv3.InvalidWatchID: // the response to the request
				_, err = client.Put(ctx, "other", "value")
			default:
				return nil
			}
		}
		return err
	}))
}
