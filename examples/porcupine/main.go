// Checks the register operations of a history of raftcache-jepsen (docs/internals/testing.md) with
// https://github.com/anishathalye/porcupine, in this directory:
//
//	go mod init check && go mod tidy
//	go run . ../../run/jepsen/history.jsonl
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"

	"github.com/anishathalye/porcupine"
)

type line struct {
	Process  int
	Workload string
	Key      string
	Op       any
	Call     int64 `json:"call_us"`
	Return   int64 `json:"return_us"`
	Result   map[string]any
}

type input struct {
	key string
	op  any
}

// What stands for an answer that never came.
type unknown struct{}

// The state is the value; nil if the key is absent.
func step(state, in, out any) (bool, any) {
	answer, next := any(nil), state
	switch op := in.(input).op.(type) {
	case string: // "read" or "delete"
		answer = state
		if op == "delete" {
			answer, next = state != nil, nil
		}
	case map[string]any:
		if swap, ok := op["swap"].([]any); ok {
			answer = state == swap[0]
			if state == swap[0] {
				next = swap[1]
			}
		} else if value, ok := op["delete_if"]; ok {
			answer = state == value
			if state == value {
				next = nil
			}
		} else {
			next = op["write"]
		}
	}
	return out == unknown{} || out == answer, next
}

func partition(all []porcupine.Operation) (parts [][]porcupine.Operation) {
	keys := map[string][]porcupine.Operation{}
	for _, one := range all {
		key := one.Input.(input).key
		keys[key] = append(keys[key], one)
	}
	for _, part := range keys {
		parts = append(parts, part)
	}
	return parts
}

func main() {
	file, err := os.Open(os.Args[1])
	if err != nil {
		panic(err)
	}
	var all []porcupine.Operation
	for lines := json.NewDecoder(file); ; {
		var one line
		if err := lines.Decode(&one); err == io.EOF {
			break
		} else if err != nil {
			panic(err)
		}
		_, rejected := one.Result["rejected"]
		if one.Workload != "register" || rejected {
			continue // a rejected operation changed nothing
		}
		answer, known := one.Result["ok"]
		if !known {
			answer, one.Return = unknown{}, math.MaxInt64 // it may happen at any time, or never
		}
		all = append(all, porcupine.Operation{ClientId: one.Process, Input: input{one.Key, one.Op},
			Call: one.Call, Output: answer, Return: one.Return})
	}
	model := porcupine.Model{Partition: partition, Init: func() any { return nil }, Step: step}
	fmt.Println("linearizable:", porcupine.CheckOperations(model, all))
}
