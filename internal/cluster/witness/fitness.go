package witness

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/destination"
)

const (
	probe = folder + "probe"
	// racers is the number of creations in a race. holdTime is how long a server has their headers without their bodies.
	racers   = 4
	holdTime = 200 * time.Millisecond
	// raceInterval is long, because each race leaves an object behind.
	raceInterval = 24 * time.Hour
)

// ErrUnfit means that a place cannot be a witness.
var ErrUnfit = errors.New("the storage does not refuse to create an object twice, so both members could take over at once (split brain)")

var (
	errOverwrites = fmt.Errorf("%w. Use a share, or an S3 server that honors If-None-Match", ErrUnfit)
	errLostRace   = fmt.Errorf("if requests overlap, %w. Upgrade the S3 server or choose another witness, and then restart each member", ErrUnfit)
)

// Fitness is what one member has found out about its place. It is safe for concurrent use.
//
// A faulty server may pass a race by chance. So one failed race counts for the life of the Fitness.
type Fitness struct {
	place *Place
	// racing has a token while a race runs. The token guards raced, the time of the last race that the place has passed.
	racing chan struct{}
	raced  time.Time

	mu     sync.Mutex
	passed bool
	unfit  error
}

// NewFitness returns a Fitness that knows nothing yet.
func NewFitness(p *Place) *Fitness { return &Fitness{place: p, racing: make(chan struct{}, 1)} }

// Unfit returns an ErrUnfit if that is the last verdict. It sends no request.
func (p *Fitness) Unfit() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.unfit
}

// Require is like Renew, but sends no request if the last verdict is good.
func (p *Fitness) Require(ctx context.Context) error {
	p.mu.Lock()
	passed := p.passed
	p.mu.Unlock()
	if passed {
		return nil
	}
	return p.Renew(ctx)
}

// Renew tests the place. An error other than ErrUnfit is no verdict, and leaves the last one standing.
func (p *Fitness) Renew(ctx context.Context) error {
	if err := p.Unfit(); errors.Is(err, errLostRace) {
		return err
	}
	err := Probe(ctx, p.place)
	// A race shows nothing in a directory, because this machine's kernel puts the creations in order.
	if p.place.dir == nil && err == nil {
		return p.raceIfDue(ctx)
	}
	return p.record(err)
}

func (p *Fitness) record(err error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if errors.Is(p.unfit, errLostRace) {
		return p.unfit
	}
	if err == nil || errors.Is(err, ErrUnfit) {
		p.passed = err == nil
		p.unfit = err
	}
	return err
}

func (p *Fitness) raceIfDue(ctx context.Context) (err error) {
	select {
	case p.racing <- struct{}{}:
		defer func() { <-p.racing }()
	case <-ctx.Done():
		return fmt.Errorf("no response to earlier calls: %w", ctx.Err())
	}
	if p.raced.IsZero() || time.Since(p.raced) > raceInterval || p.Unfit() != nil {
		if err = race(ctx, p.place); err == nil {
			p.raced = time.Now()
		}
	}
	return p.record(err)
}

// Probe is the quick part of a Fitness. It shows that the place can be written and read, and refuses to create an object that it has.
// It returns ErrUnfit if the place does not refuse.
func Probe(ctx context.Context, p *Place) error {
	// The first creation succeeds in a new place. So does the second, if somebody has just emptied the place.
	for range 3 {
		data := []byte(rand.Text() + "\n")
		err := p.Create(ctx, probe, data)
		if errors.Is(err, errors.ErrUnsupported) {
			return fmt.Errorf("%w (%w)", errOverwrites, err)
		}
		if unlessTaken(err) != nil {
			return err
		}
		if stored, failed := p.Read(ctx, probe); failed != nil || err != nil && !bytes.Equal(stored, data) {
			return failed
		}
	}
	return errOverwrites
}

// race shows that only one of several overlapping creations takes effect. It must follow a Probe.
func race(ctx context.Context, p *Place) error {
	before, err := p.Read(ctx, probe)
	if err != nil {
		return err
	}
	name := folder + "races/" + rand.Text()
	var winners []int
	var refused bool
	var failure error
	for i, err := range createAtOnce(ctx, p, name) {
		switch {
		case err == nil:
			winners = append(winners, i)
		case errors.Is(err, fs.ErrExist):
			refused = true
		default:
			failure = err
		}
	}
	if len(winners) == 0 || len(winners) == 1 && !refused {
		return cmp.Or(failure, errors.New("it has refused all creations of a new object"))
	}
	if len(winners) == 1 {
		if stored, err := p.Read(ctx, name); err != nil || bytes.Equal(stored, bodyOf(winners[0])) {
			return err
		}
	}
	if after, err := p.Read(ctx, probe); err != nil || !bytes.Equal(before, after) {
		return cmp.Or(err, errors.New("it was emptied during its test"))
	}
	return errLostRace
}

func bodyOf(racer int) []byte { return fmt.Appendln(nil, racer) }

// createAtOnce holds back the bodies of several creations until the server has all their headers. A server that tests the condition
// before it reads a body then lets all win. The bodies leave together, which may also catch a shorter gap between test and write.
func createAtOnce(ctx context.Context, p *Place, name string) (results [racers]error) {
	var begun, done sync.WaitGroup
	release := make(chan struct{})
	begun.Add(racers)
	for i := range results {
		hasBegun := sync.OnceFunc(begun.Done)
		held := destination.WithUploadDelay(ctx, func() {
			hasBegun()
			<-release
		})
		done.Go(func() {
			defer hasBegun()
			results[i] = p.Create(held, name, bodyOf(i))
		})
	}
	begun.Wait()
	wait.Sleep(ctx, holdTime)
	close(release)
	done.Wait()
	return results
}
