// Checks histories against a model of one Redis. Each line of the input is a history, as model.rs writes it. Each line
// of the output is Porcupine's verdict: Ok, Illegal, or Unknown if the search has timed out.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"hash/maphash"
	"log"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	maxKeys   = 8
	maxChains = 64
	maxSearch = time.Minute
)

type state struct {
	// A missing key has the value 0.
	values [maxKeys]int64
	chains [maxChains]uint16
}

// Steps that take effect at one moment.
type operation struct {
	Steps []step `json:"steps"`
	// Pairs of a chain and the count that it must have reached.
	Follows  [][2]uint16 `json:"follows"`
	Advances []uint16    `json:"advances"`
	// The operation may have failed without an effect.
	Optional bool  `json:"optional"`
	Sent     int64 `json:"sent"`
	Answered int64 `json:"answered"`
}

type step struct {
	Command string `json:"command"`
	Keys    []int  `json:"keys"`
	Value   int64  `json:"value"`
	// Nil if the client has not seen it.
	Answer *int64 `json:"answer"`
}

// Changes the values, and returns the answer.
func (s step) execute(values *[maxKeys]int64) (answer int64) {
	first := &values[s.Keys[0]]
	last := &values[s.Keys[len(s.Keys)-1]]
	switch s.Command {
	case "get":
		return *first
	case "set":
		*first = s.Value
	case "increment":
		*first++
		return *first
	case "delete":
		for _, key := range s.Keys {
			if values[key] != 0 {
				answer++
			}
			values[key] = 0
		}
	case "rename":
		if *first != 0 {
			*last, *first = *first, 0
			return 1
		}
	case "swap":
		*first, *last = *last, *first
	default:
		panic("unknown command: " + s.Command)
	}
	return answer
}

// Returns the states that the operation can lead to.
func (o operation) apply(now state) (next []any) {
	for _, earlier := range o.Follows {
		if now.chains[earlier[0]] < earlier[1] {
			return nil
		}
	}
	for _, chain := range o.Advances {
		now.chains[chain]++
	}
	if o.Optional {
		next = append(next, now)
	}
	for _, step := range o.Steps {
		if answer := step.execute(&now.values); step.Answer != nil && *step.Answer != answer {
			return next
		}
	}
	return append(next, now)
}

var seed = maphash.MakeSeed()

var model = porcupine.NondeterministicModel{
	Init:  func() []any { return []any{state{}} },
	Step:  func(now, input, _ any) []any { return input.(operation).apply(now.(state)) },
	Equal: func(one, other any) bool { return one.(state) == other.(state) },
	Hash:  func(now any) uint64 { return maphash.Comparable(seed, now.(state).values) },
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 64<<20)
	for lines.Scan() {
		var operations []operation
		if err := json.Unmarshal(lines.Bytes(), &operations); err != nil {
			log.Fatal(err)
		}
		var history []porcupine.Operation
		for _, operation := range operations {
			history = append(history,
				porcupine.Operation{Input: operation, Call: operation.Sent, Return: operation.Answered})
		}
		fmt.Println(porcupine.CheckOperationsTimeout(model.ToModel(), history, maxSearch))
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}
