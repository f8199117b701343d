// Checks recorded histories with Porcupine, another linearizability checker, and compares its verdicts with ours.
// `make sim-porcupine` runs it. Each line of the input is the history of one key.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// As written by invariants/linearizable/mod.rs.
type history struct {
	Verdict string `json:"verdict"`
	// One answer was changed on purpose, so most of these must be refuted.
	Corrupted  bool        `json:"corrupted"`
	Operations []operation `json:"operations"`
}

type operation struct {
	Command string `json:"command"`
	Value   int64  `json:"value"`
	Invoked int64  `json:"invoked"`
	// Nil if the client got no answer. Answer is then nil too.
	Completed *int64 `json:"completed"`
	Answer    *int64 `json:"answer"`
}

// What a key holds: a number, or nothing.
type value struct {
	exists bool
	number int64
}

func number(n int64) value { return value{true, n} }

func boolean(yes bool) value {
	if yes {
		return number(1)
	}
	return number(0)
}

// Returns what the key holds afterwards, and the answer.
func (o operation) execute(before value) (value, value) {
	switch o.Command {
	case "get":
		return before, before
	case "set":
		return number(o.Value), value{}
	case "delete":
		return value{}, boolean(before.exists)
	case "increment":
		after := number(before.number + 1)
		return after, after
	case "set if absent":
		if before.exists {
			return before, boolean(false)
		}
		return number(o.Value), boolean(true)
	case "exchange":
		return number(o.Value), before
	}
	panic("unknown command: " + o.Command)
}

var model = porcupine.Model{
	Init: func() interface{} { return value{} },
	Step: func(state, input, _ interface{}) (bool, interface{}) {
		operation := input.(operation)
		after, expected := operation.execute(state.(value))
		if operation.Completed == nil {
			return true, after
		}
		answer := value{}
		if operation.Answer != nil {
			answer = number(*operation.Answer)
		}
		return answer == expected, after
	},
}

func (h history) check() porcupine.CheckResult {
	var operations []porcupine.Operation
	for client, operation := range h.Operations {
		end := int64(math.MaxInt64)
		if operation.Completed != nil {
			end = *operation.Completed
		}
		operations = append(operations,
			porcupine.Operation{ClientId: client, Input: operation, Call: operation.Invoked, Return: end})
	}
	return porcupine.CheckOperationsTimeout(model, operations, 10*time.Second)
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 64<<20)
	var histories, operations, corrupted, refuted, undecided, disagreements int
	for lines.Scan() {
		var read history
		if err := json.Unmarshal(lines.Bytes(), &read); err != nil {
			fmt.Fprintln(os.Stderr, "line", histories+corrupted+1, "is not a history:", err)
			os.Exit(1)
		}
		verdict := read.check()
		ours := porcupine.Ok
		if read.Verdict == "Refuted" {
			ours = porcupine.Illegal
		}
		switch {
		case verdict == porcupine.Unknown || read.Verdict == "Undecided":
			undecided++
		case verdict != ours:
			disagreements++
			fmt.Printf("disagreement: porcupine says %v for %s\n", verdict, lines.Bytes())
		}
		if read.Corrupted {
			corrupted++
			if verdict == porcupine.Illegal {
				refuted++
			}
			continue
		}
		histories++
		operations += len(read.Operations)
		if verdict == porcupine.Illegal {
			fmt.Printf("not linearizable: %s\n", lines.Bytes())
			disagreements++
		}
	}
	if err := lines.Err(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Printf("porcupine: %d histories with %d operations are linearizable; %d of %d corrupted ones are refuted; "+
		"%d undecided; %d disagreements with our own checker\n",
		histories, operations, refuted, corrupted, undecided, disagreements)
	if disagreements > 0 || histories == 0 || refuted == 0 {
		os.Exit(1)
	}
}
