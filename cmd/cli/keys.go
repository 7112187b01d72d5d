package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// keysCommand holds the arguments that the commands get, put, del and watch share.
type keysCommand struct {
	client resolve.Client
	prefix bool
	// key and end are the key range of the request.
	key, end []byte
}

// definePrefix defines etcdctl's switch --prefix. It also takes --prefix=KEY, as the other commands do.
func (c *keysCommand) definePrefix(f *command.Flags) {
	f.Own("--prefix", "all keys that begin with KEY", command.SwitchFunc(func(text string) (err error) {
		if text == "" { // an unset shell variable must not delete every key
			return errors.New(`to select all keys, write --prefix ""`)
		}
		if c.prefix, err = strconv.ParseBool(text); err != nil {
			c.prefix = true
			f.ArgsFromFlags = append(f.ArgsFromFlags, text)
		}
		return nil
	}))
}

const keysJSON = "the fields of etcdctl, with keys and values in base64"

// connect takes the argument KEY, and connects to a server.
func (c *keysCommand) connect(ctx context.Context, key string) (*etcdclient.Conn, error) {
	switch {
	case c.prefix:
		r := history.PrefixRange(key)
		c.key, c.end = r.GetKey(), r.GetRangeEnd()
	case key == "":
		return nil, command.UsageError("the KEY is empty; to select all keys, add --prefix")
	default:
		c.key = []byte(key)
	}
	conn, _, err := c.client.Connect(ctx)
	return conn, err
}

// Get is "keelson get".
var Get = &command.Command{
	Name:    "get",
	Brief:   "read keys",
	Summary: "Print a key and its value, or nothing if there is no such key.",
	Examples: [2]string{
		"keelson get greeting",
		"keelson get /registry/namespaces/ --prefix --keys-only",
	},
	Usage:     []string{"KEY [flags]"},
	Needs:     "the KEY",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(getCommand) },
}

type getCommand struct {
	keysCommand
	keysOnly, valueOnly bool
	limit, revision     int64
}

func (c *getCommand) Define(f *command.Flags) {
	c.definePrefix(f)
	f.Own("--keys-only", "print no values", &c.keysOnly)
	f.Own("--print-value-only", "print no keys", &c.valueOnly)
	f.Own("--limit N", "print at most N keys", &c.limit)
	f.Own("--rev N", "read the keys as they were at revision N", &c.revision)
	f.Output(keysJSON, command.FormatTable)
	c.client.Define(f)
}

func (c *getCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	conn, err := c.connect(ctx, args[0])
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key: c.key, RangeEnd: c.end, Limit: c.limit, Revision: c.revision, KeysOnly: c.keysOnly,
	})
	switch {
	case err != nil:
		return etcdclient.PlainError(err)
	case p.WantsJSON():
		return display.WriteJSON(p.Stdout, resp)
	case p.Flags.Format == command.FormatTable:
		table := display.NewTable(p.Stdout, c.wanted("KEY", "VALUE")...)
		for _, kv := range resp.Kvs {
			fmt.Fprintln(table, human.PrintableList(c.wanted(string(kv.Key), string(kv.Value)), "\t"))
		}
		return table.Flush()
	}
	for _, kv := range resp.Kvs {
		for _, text := range c.wanted(string(kv.Key), string(kv.Value)) {
			if _, err := fmt.Fprintln(p.Stdout, text); err != nil {
				return err
			}
		}
	}
	return nil
}

// wanted returns those of the two that are to be printed.
func (c *getCommand) wanted(key, value string) (texts []string) {
	if !c.valueOnly {
		texts = append(texts, key)
	}
	if !c.keysOnly {
		texts = append(texts, value)
	}
	return texts
}

// Put is "keelson put".
var Put = &command.Command{
	Name:    "put",
	Brief:   "set a key",
	Summary: "Set a key.",
	Examples: [2]string{
		"keelson put greeting hello",
		"keelson put settings < settings.json",
	},
	Usage:     []string{"KEY [VALUE] [flags]"},
	Details:   `Without VALUE the value is read from the standard input.`,
	Needs:     "the KEY",
	MaxArgs:   2,
	Synonyms:  []string{"set"},
	NewRunner: func() command.Runner { return new(putCommand) },
}

type putCommand struct{ keysCommand }

func (c *putCommand) Define(f *command.Flags) {
	f.Output(keysJSON)
	c.client.Destructive = true
	c.client.Define(f)
}

func (c *putCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	var value []byte
	switch {
	case args[0] == "":
		return command.UsageError("the KEY is empty")
	case len(args) > 1:
		value = []byte(args[1])
	default:
		if value, err = io.ReadAll(p.Stdin); err != nil {
			return fmt.Errorf("read the value: %w", err)
		}
	}
	conn, err := c.connect(ctx, args[0])
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: c.key, Value: value})
	if err != nil {
		return etcdclient.PlainError(err)
	}
	return p.Result(resp, "OK")
}

// Del is "keelson del".
var Del = &command.Command{
	Name:    "del",
	Brief:   "delete keys",
	Summary: "Delete a key, and print how many keys were deleted.",
	Examples: [2]string{
		"keelson del greeting",
		"keelson del /cache/ --prefix --dry-run",
	},
	Usage:     []string{"KEY [flags]"},
	Needs:     "the KEY",
	MaxArgs:   1,
	Synonyms:  []string{"delete", "rm"},
	NewRunner: func() command.Runner { return new(delCommand) },
}

type delCommand struct {
	keysCommand
	dryRun bool
}

func (c *delCommand) Define(f *command.Flags) {
	c.definePrefix(f)
	f.DryRun("count the keys, list the first few", &c.dryRun)
	f.Output(keysJSON)
	c.client.Destructive = true
	c.client.Define(f)
}

func (c *delCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	conn, err := c.connect(ctx, args[0])
	if err != nil {
		return err
	}
	defer conn.Close()
	if c.dryRun {
		return c.preview(ctx, p, pb.NewKVClient(conn))
	}
	resp, err := pb.NewKVClient(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: c.key, RangeEnd: c.end})
	if err != nil {
		return etcdclient.PlainError(err)
	}
	return p.Result(resp, fmt.Sprint(resp.Deleted))
}

// previewKeys is how many keys a dry run names.
const previewKeys = 20

func (c *delCommand) preview(ctx context.Context, p *command.Program, kv pb.KVClient) error {
	resp, err := kv.Range(ctx, &pb.RangeRequest{Key: c.key, RangeEnd: c.end, KeysOnly: true, Limit: previewKeys})
	if err != nil {
		return etcdclient.PlainError(err)
	}
	text := ""
	for _, kv := range resp.Kvs {
		text += human.PrintableName(string(kv.Key)) + "\n"
	}
	if resp.More {
		text += "…\n"
	}
	result := struct {
		*pb.RangeResponse
		Changed bool `json:"changed"`
	}{RangeResponse: resp}
	return p.Result(result, text+"This would delete "+human.Count(resp.Count, "key")+". Nothing was changed.")
}

// Watch is "keelson watch".
var Watch = &command.Command{
	Name:    "watch",
	Brief:   "print changes as they come",
	Summary: "Print each change of a key, until the command is interrupted.",
	Examples: [2]string{
		"keelson watch greeting",
		"keelson watch /jobs/ --prefix --rev 120",
	},
	Usage:     []string{"KEY [flags]"},
	Needs:     "the KEY",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(watchCommand) },
}

type watchCommand struct {
	keysCommand
	next int64 // the first revision that is not printed yet
}

func (c *watchCommand) Define(f *command.Flags) {
	c.definePrefix(f)
	f.Own("--rev N", "start at revision N, which may be in the past", &c.next)
	f.Output(keysJSON)
	c.client.Define(f)
}

func (c *watchCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	for {
		// The server ends the stream when authentication is turned on. The next connection logs in.
		err := c.printChanges(ctx, p, args[0])
		if c.client.User == "" || reason.Of(err) != reason.LogInAgain {
			return err
		}
	}
}

// printChanges prints the changes from revision c.next on, until one stream ends.
func (c *watchCommand) printChanges(ctx context.Context, p *command.Program, key string) error {
	conn, err := c.connect(ctx, key)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return etcdclient.PlainError(err)
	}
	create := &pb.WatchCreateRequest{Key: c.key, RangeEnd: c.end, StartRevision: c.next}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return etcdclient.PlainError(err)
	}
	for {
		resp, err := stream.Recv()
		switch {
		case ctx.Err() != nil:
			return nil // an interrupt is the normal end of a watch
		case err != nil:
			return err
		case resp.CompactRevision > 0:
			return fmt.Errorf("revision %d is compacted; changes are available from revision %d on", c.next, resp.CompactRevision)
		case resp.Canceled:
			return errors.New(resp.CancelReason)
		case resp.Created && c.next == 0:
			c.next = resp.Header.GetRevision() + 1
		case len(resp.Events) > 0:
			c.next = resp.Events[len(resp.Events)-1].Kv.GetModRevision() + 1
		}
		if p.WantsJSON() && len(resp.Events) > 0 {
			if err := display.WriteJSON(p.Stdout, clientv3.WatchResponse{Header: resp.Header, Events: resp.Events}); err != nil {
				return err
			}
			continue
		}
		for _, e := range resp.Events {
			if _, err := fmt.Fprintf(p.Stdout, "%s\n%s\n%s\n", e.Type, e.Kv.Key, e.Kv.Value); err != nil {
				return err
			}
		}
	}
}
