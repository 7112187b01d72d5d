package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"
)

const (
	getUsage = `Usage:

  keelson get KEY [flags]

Print a key and its value, or nothing if there is no such key.

`
	putUsage = `Usage:

  keelson put KEY [VALUE] [flags]

Set a key. Without VALUE the value is read from the standard input.

`
	delUsage = `Usage:

  keelson del KEY [flags]

Delete a key, and print how many keys were deleted.

`
	watchUsage = `Usage:

  keelson watch KEY [flags]

Print each change of a key, until the command is interrupted.

`
)

// keysCommand holds the arguments that the commands get, put, del and watch share.
type keysCommand struct {
	client  clientOptions
	prefix  bool
	flagged []string // the KEY of --prefix=KEY
	json    bool
	// key and end are the key range of the request.
	key, end []byte
	rest     []string // arguments after the key
}

// definePrefix defines etcdctl's switch --prefix. It also takes --prefix=KEY, as the other commands do.
func (c *keysCommand) definePrefix(f *flags) {
	f.own("--prefix", "all keys that begin with KEY", switchFunc(func(text string) (err error) {
		if text == "" { // an unset shell variable must not delete every key
			return errors.New(`to select all keys, write --prefix ""`)
		}
		if c.prefix, err = strconv.ParseBool(text); err != nil {
			c.prefix, c.flagged = true, append(c.flagged, text)
		}
		return nil
	}))
}

// parse parses the flags and the key. The parameter "more" is the maximum number of arguments after the key.
func (c *keysCommand) parse(f *flags, args []string, more int) error {
	f.json("print JSON as etcdctl does, with keys and values in base64", &c.json)
	c.client.define(f)
	rest, err := f.parse(args)
	switch rest = append(c.flagged, rest...); {
	case err != nil:
		return err
	case len(rest) == 0:
		return usageError("the KEY is missing")
	case len(rest) > 1+more:
		return usageError("unexpected argument %q", rest[1+more])
	case rest[0] == "" && !c.prefix:
		return usageError("the KEY is empty; to select all keys, add --prefix")
	}
	c.key, c.rest = []byte(rest[0]), rest[1:]
	if c.prefix {
		r := prefixRange(rest[0])
		c.key, c.end = r.GetKey(), r.GetRangeEnd()
	}
	return nil
}

func (p *program) get(ctx context.Context, args []string) error {
	var c keysCommand
	var keysOnly, valueOnly bool
	var limit, revision int64
	f := p.flags(getUsage)
	c.definePrefix(f)
	f.own("--keys-only", "print no values", &keysOnly)
	f.own("--print-value-only", "print no keys", &valueOnly)
	f.own("--limit N", "print at most N keys", &limit)
	f.own("--rev N", "what was there at revision N", &revision)
	if err := c.parse(f, args, 0); err != nil {
		return err
	}
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key: c.key, RangeEnd: c.end, Limit: limit, Revision: revision, KeysOnly: keysOnly,
	})
	if err != nil {
		return plainError(err)
	}
	if c.json {
		return writeJSON(p.stdout, resp)
	}
	for _, kv := range resp.Kvs {
		if !valueOnly {
			fmt.Fprintf(p.stdout, "%s\n", kv.Key)
		}
		if !keysOnly {
			fmt.Fprintf(p.stdout, "%s\n", kv.Value)
		}
	}
	return nil
}

func (p *program) put(ctx context.Context, args []string) error {
	var c keysCommand
	if err := c.parse(p.flags(putUsage), args, 1); err != nil {
		return err
	}
	var value []byte
	if len(c.rest) > 0 {
		value = []byte(c.rest[0])
	} else {
		var err error
		if value, err = io.ReadAll(p.stdin); err != nil {
			return fmt.Errorf("read the value: %w", err)
		}
	}
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: c.key, Value: value})
	if err != nil {
		return plainError(err)
	}
	if c.json {
		return writeJSON(p.stdout, resp)
	}
	_, err = fmt.Fprintln(p.stdout, "OK")
	return err
}

func (p *program) del(ctx context.Context, args []string) error {
	var c keysCommand
	f := p.flags(delUsage)
	c.definePrefix(f)
	if err := c.parse(f, args, 0); err != nil {
		return err
	}
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: c.key, RangeEnd: c.end})
	if err != nil {
		return plainError(err)
	}
	if c.json {
		return writeJSON(p.stdout, resp)
	}
	_, err = fmt.Fprintln(p.stdout, resp.Deleted)
	return err
}

func (p *program) watch(ctx context.Context, args []string) error {
	var c keysCommand
	var revision int64
	f := p.flags(watchUsage)
	c.definePrefix(f)
	f.own("--rev N", "also the changes from revision N on", &revision)
	if err := c.parse(f, args, 0); err != nil {
		return err
	}
	for {
		// The server ends the stream when authentication is turned on. The next connection logs in.
		err := c.printChanges(ctx, p.stdout, &revision)
		if err == nil || c.client.user == "" || !strings.HasSuffix(err.Error(), "log in, and watch again") {
			return err
		}
	}
}

// printChanges prints the changes from revision *next on, until one stream ends. It keeps *next at the first revision not yet printed.
func (c *keysCommand) printChanges(ctx context.Context, out io.Writer, next *int64) error {
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return plainError(err)
	}
	create := &pb.WatchCreateRequest{Key: c.key, RangeEnd: c.end, StartRevision: *next}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return plainError(err)
	}
	for {
		resp, err := stream.Recv()
		switch {
		case ctx.Err() != nil:
			return nil // an interrupt is the normal end of a watch
		case err != nil:
			return plainError(err)
		case resp.CompactRevision > 0:
			return fmt.Errorf("revision %d is compacted; changes are available from revision %d on", *next, resp.CompactRevision)
		case resp.Canceled:
			return errors.New(resp.CancelReason)
		case resp.Created && *next == 0:
			*next = resp.Header.GetRevision() + 1
		case len(resp.Events) > 0:
			*next = resp.Events[len(resp.Events)-1].Kv.GetModRevision() + 1
		}
		if c.json && len(resp.Events) > 0 {
			if err := writeJSON(out, clientv3.WatchResponse{Header: resp.Header, Events: resp.Events}); err != nil {
				return err
			}
			continue
		}
		for _, e := range resp.Events {
			if _, err := fmt.Fprintf(out, "%s\n%s\n%s\n", e.Type, e.Kv.Key, e.Kv.Value); err != nil {
				return err
			}
		}
	}
}

// plainError strips gRPC's prefix and status code from err.
func plainError(err error) error { return errors.New(status.Convert(err).Message()) }
